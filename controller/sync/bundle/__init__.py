"""File-based sync: exports and imports bundles, and tracks the exchange with each peer.

`airgap` defines the file format. `federation/sync/bundles.py` selects the events to export, and checks imported events
against the local log.
"""
