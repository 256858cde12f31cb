"""Decides which addresses of a controller's replicas a caller remembers. It is sans-IO.

The replicas know where they listen, but not how each caller reaches them. A caller that has reached a replica at the
address that it advertises can be expected to reach the others alike. One that came through a relay, a tunnel, NAT or a
load balancer keeps to that way: its operator has chosen it.
"""

from __future__ import annotations

from collections.abc import Sequence

from souverix.dial.routes import Route, is_usable_hint

#: Most replicas of a controller, and so most addresses that are learned. etcd recommends at most seven members.
MAX_REPLICAS = 16


def is_direct(route: Route, known: Sequence[str], advertised: Sequence[str]) -> bool:
    """Tells whether a route leads to an address that a replica advertises, or did when it became `known`."""
    return route.address in (*advertised, *known) or route.target in advertised


def learn(
    configured: Sequence[str],
    known: Sequence[str],
    advertised: Sequence[str],
    route: Route,
    *,
    direct: bool,
    uses_tls: bool,
) -> list[str]:
    """Returns the addresses to remember in place of `known`, after the controller at `route` has named `advertised`.

    They are dialled beside the `configured` ones. The address of the route is never forgotten, since it works.
    """
    usable = [
        each
        for each in advertised[:MAX_REPLICAS]
        if (direct or each in known)
        and each not in configured
        and is_usable_hint(each, route, uses_tls)
        # A name leads there already.
        and not (each == route.target != route.address)
    ]
    return list(dict.fromkeys([*usable, *(each for each in known if each == route.address)]))
