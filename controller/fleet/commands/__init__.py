"""Command target selection and per-node delivery tracking. This package does no I/O.

A command is stored as one record in the control lane of every domain that has targets. The controller that serves the
domain's nodes tracks each node with a `Delivery` state machine. The `Command` that clients see is assembled from the
command records and the delivery records.
"""
