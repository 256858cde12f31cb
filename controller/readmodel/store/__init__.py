"""A local on-disk cache of the replicated state.

The store allows inactive nodes to be evicted from memory, and startup to skip old commits. It is written after the
event log, and rebuilt from the log whenever the two do not match.
"""
