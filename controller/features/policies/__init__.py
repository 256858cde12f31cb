"""Policies: desired state for groups of nodes."""
