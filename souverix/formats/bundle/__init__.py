"""Bundles: signed files that carry events and payloads between controllers without a network link.

This package defines the file format: layout, limits, signature, encryption and error reasons. `controller/sync/bundle`
selects the events to export and applies imported events.

    magic | length | SignedManifest | segment | segment | …

The signed manifest comes first and lists the length and hash of every segment. A reader can therefore authenticate the
exporter before reading any segment, and verify each segment before parsing it.
"""
