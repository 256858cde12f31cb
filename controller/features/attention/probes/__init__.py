"""Kinds of items that one controller observes, each beside its probe."""
