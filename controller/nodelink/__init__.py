"""The controller's side of the agent protocol.

A `Link` is a stream to one agent. Its bounded outbox is only drained while the leader's lease is valid. `Links` is the
table of all links. `ReportIntake` turns agent reports into events. `Dispatcher` delivers commands and receives their
results. Heartbeats only update in-memory state, and `ConnectivityRecorder` writes an event when a node's connectivity
changes. All links are closed when the replica loses leadership.
"""
