"""Commands: selects their targets, tracks their delivery to each node, and decides the next step. Does no I/O.

A command is stored as one fact in the control lane of each domain that has targets. The controller that serves the
domain's nodes keeps one `Delivery` for each node and moves it through a table of transitions. Clients see a command
composed from both kinds of facts.
"""
