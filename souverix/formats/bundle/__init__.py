"""Bundles: signed files with events and payloads, for controllers that have no network link.

This package has the file format: layout, limits, signature, encryption, and the reasons for which a file is refused.
`controller/sync/bundle` decides which events are exported, and what happens to imported ones.

    magic | length | SignedManifest | segment | segment | …

The manifest is first and signed, and has the length and the hash of every segment. So the signer is known before
anything else of the file is read, and a segment is verified before its content is read.
"""
