"""Synchronises events with other controllers over gRPC. `federation/sync/session.py` holds the logic of a session.

`dialer` keeps the link to the parent, and `service` accepts the links of children. `driver` runs one session. `links`
knows all open sessions. `forwarded_writes` and `blobs` send writes and chunks over them. `payloads` fetches large files
beside them.
"""
