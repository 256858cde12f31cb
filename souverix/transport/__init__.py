"""Building blocks for high-latency and low-bandwidth links: path estimation, a send window, and fragmentation.

This package does no I/O. Callers pass in times as monotonic seconds.
"""
