"""Derives each node's connectivity mode from link measurements. This package does no I/O."""
