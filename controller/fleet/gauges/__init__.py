"""Keeps a node's numeric gauges in its zone, and sends them upstream once per interval (docs/design/fleet.md).

A report that changes only gauges is *held*: it is written as a `local_report` event, whose lane is never replicated.
To *publish* a held report, the controller copies it to an `actual_state` event with the same timestamp and report
number. Upstream controllers therefore receive ordinary reports, but fewer of them.

Invariant: a held report has the same state as the published report, and is on the same side of every limit. For
example, with a limit of 80 and an hourly slot at 10:20:

    time   report            event          reason
    10:00  load 40           actual_state   the first report
    10:05  load 45           local_report
    10:10  load 50           local_report
    10:20                    actual_state   the slot: load 50, dated 10:10
    10:25  load 90           actual_state   a crossed limit
    10:30  load 95           local_report
    10:35  load 95, FAILED   actual_state   a state change
"""
