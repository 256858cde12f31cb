"""Tunnels: streams of bytes between a caller and a node (docs/design/node-protocol.md).

`endpoint` is what the two ends do, `hop` what controllers and relays do between them, and `attaching` how each
connects to the one above.
"""
