"""Kinds of items that follow from the facts in the log, each beside its check. No I/O."""
