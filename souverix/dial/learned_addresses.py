"""Decides which advertised replica addresses a client remembers. This module does no I/O.

Replicas know their listen addresses, but not how each client reaches them. A client that reached one replica at its
advertised address can probably reach the other replicas the same way. A client that connected through a relay, tunnel,
NAT or load balancer keeps using that path, because its operator chose it.
"""

from collections.abc import Sequence

from souverix.dial.routes import Route, is_usable_hint

#: Maximum number of replicas per controller, and thus of learned addresses. etcd recommends at most seven members.
MAX_REPLICAS = 16


def is_direct(route: Route, known_addresses: Sequence[str], advertised_addresses: Sequence[str]) -> bool:
    """Returns whether a route leads directly to a replica, at an advertised or previously learned
    address.
    """
    return route.address in (*advertised_addresses, *known_addresses) or route.target in advertised_addresses


def learn_addresses(
    configured_addresses: Sequence[str],
    known_addresses: Sequence[str],
    advertised_addresses: Sequence[str],
    route: Route,
    *,
    direct: bool,
    uses_tls: bool,
) -> list[str]:
    """Returns the new list of learned addresses, which are dialled in addition to the configured addresses.

    Args:
        configured_addresses: Addresses from the configuration file.
        known_addresses: Previously learned addresses.
        advertised_addresses: Replica addresses that the controller just sent.
        route: The route of the current connection. Its address works, so it is never dropped.
        direct: The result of `is_direct`. If false, no new addresses are learned.
        uses_tls: Whether connections use TLS. Without TLS, only loopback addresses are learned.
    """
    usable_addresses = [
        address
        for address in advertised_addresses[:MAX_REPLICAS]
        if (direct or address in known_addresses)
        and address not in configured_addresses
        and is_usable_hint(address, route, uses_tls)
        # Skip an IP address that the route's host name already resolves to.
        and not (address == route.target != route.address)
    ]
    return list(
        dict.fromkeys([*usable_addresses, *(address for address in known_addresses if address == route.address)])
    )
