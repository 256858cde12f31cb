"""Attention kinds that are derived from the event log, and the checks that detect them. Checks perform no I/O."""
