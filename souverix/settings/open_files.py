"""Raises the process's limit of open files. Each connection is one, and the usual limit is 1,024."""

from __future__ import annotations

import resource

#: Open files that a program needs besides its nodes' connections: its stores, its peers and its clients.
RESERVE = 512


def allow_connections(count: int) -> int:
    """Raises the limit for this many nodes, as far as the system allows. Returns for how many it is enough.

    A node can have two connections for a while: the one that it has left, or one for a payload.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return count
    wanted = 2 * count + RESERVE
    limit = max(soft, wanted if hard == resource.RLIM_INFINITY else min(wanted, hard))
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return min(count, max(0, limit - RESERVE))
