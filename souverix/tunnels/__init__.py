"""Tunnels: byte streams between a client and a node (docs/design/node-protocol.md).

`endpoint` implements the two ends, and `hop` the controllers and relays between them. `attaching` connects each
participant to its upstream hop.
"""
