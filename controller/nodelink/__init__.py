"""The controller's side of the agents' streams.

A `Link` is one stream to one agent. It has a bounded outbox, which is sent only while the leadership lease is valid.
`Links` is the table of all links. `ReportIntake` turns the agents' reports into events. `Dispatcher` delivers commands
and receives their results. Heartbeats only update the table; `ConnectivityRecorder` records the opening and the loss of
links as events. All links belong to one leadership and end with it.
"""
