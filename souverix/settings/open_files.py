"""Raises the process's open file limit. Each connection uses a file descriptor, and the usual limit is 1,024."""

import resource

#: File descriptors reserved for storage, peers and API clients.
RESERVED_DESCRIPTORS = 512


def allow_connections(count: int) -> int:
    """Raises the soft limit to serve `count` nodes, up to the hard limit. Returns how many nodes can be served.

    Two descriptors per node are requested, to allow for a stale connection or a payload download.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft_limit == resource.RLIM_INFINITY:
        return count
    desired_limit = 2 * count + RESERVED_DESCRIPTORS
    limit = max(soft_limit, desired_limit if hard_limit == resource.RLIM_INFINITY else min(desired_limit, hard_limit))
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
    return min(count, max(0, limit - RESERVED_DESCRIPTORS))
