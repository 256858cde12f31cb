"""Redundancy groups, which limit how many of the nodes that back each other up may be out of service."""
