"""Merges concurrent writes to a resource field by field. See `join.py` for the rules."""
