"""Synchronises by file: exports bundles for peers, imports bundles from peers, and remembers both.

`airgap` defines the file format. `federation/sync/bundles.py` selects the content, and compares it with what this log
holds.
"""
