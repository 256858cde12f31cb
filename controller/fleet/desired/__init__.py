"""Desired state: merging policies and overrides, and the constraints on changing a node. Performs no I/O."""
