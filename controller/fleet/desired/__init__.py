"""Desired state: the merge of policies and overrides, and the constraints on changing a node. Does no I/O."""
