"""Syncs events with other controllers over gRPC. The protocol logic is in `federation/sync/session.py`.

`dialer` maintains the link to the parent, and `service` accepts connections from children. `driver` runs a single
session, and `links` tracks all open sessions. `forwarded_writes` routes writes over those sessions. `content` transfers
blobs, SBOMs and payloads, and `bundle` implements file-based sync.
"""
