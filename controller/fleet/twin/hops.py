"""Finds the path between two controllers along the domain tree, hop by hop, and tells since when a hop is down.

Both ends of a link record its state in the domain of the lower end: the parent about its child, and the child about its
parent (`souverix.internal.v1.PeerLink`). For each hop, this module uses the record of the nearer end, because events
of that end still arrive here when the link is down.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from controller.fleet.connectivity.schedule import Schedule
from controller.fleet.facts import Facts, arrived_ms, effective_ms
from federation.events.aspects import PEER_LINK
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2

#: Sync modes in which a link is always up.
CONTINUOUS: Final = (authority_pb2.SYNC_MODE_UNSPECIFIED, authority_pb2.SYNC_MODE_CONTINUOUS)


class Hop(NamedTuple):
    """A link between two controllers, from the nearer one to the farther one."""

    near: str
    far: str
    #: Domain of the lower end.
    domain: str


def controller_chain(table: AuthorityTable, domain: str) -> list[tuple[str, str]]:
    """Returns the domains from the root to `domain` that have their own controller, each with that controller."""
    records = map(table.record_of, table.path_of(domain) or ())
    return [(each.domain, each.controller) for each in records if each and each.controller]


def hops_between(table: AuthorityTable, own_domain: str, domain: str) -> list[Hop]:
    """Returns the links between the controllers of two domains, nearest first. The list is empty if both have the same
    controller, or if the path is not known here.
    """
    own, other = controller_chain(table, own_domain), controller_chain(table, domain)
    shared = 0
    for one, another in zip(own, other, strict=False):
        if one != another:
            break
        shared += 1
    if not shared:
        return []
    up = [
        Hop(own[index][1], own[index - 1][1], own[index][0])
        for index in range(len(own) - 1, shared - 1, -1)
    ]
    down = [
        Hop(other[index - 1][1], other[index][1], other[index][0])
        for index in range(shared, len(other))
    ]
    return up + down


def is_kept_open(table: AuthorityTable, hop: Hop) -> bool:
    """Tells whether a link is meant to be up at all times, and not only for syncs."""
    record = table.records.get(hop.domain)
    return record is None or record.sync.mode in CONTINUOUS


def is_manual(table: AuthorityTable, hop: Hop) -> bool:
    """Tells whether events cross a link only by bundles, or when somebody asks for a sync."""
    record = table.records.get(hop.domain)
    return record is not None and record.sync.mode == authority_pb2.SYNC_MODE_MANUAL


def link_key(hop: Hop) -> Key[facts_pb2.PeerLink]:
    """Returns the key under which the nearer end records the hop."""
    return Key(hop.domain, f"controllers/{hop.far}", PEER_LINK)


def recorded_link(facts: Facts, hop: Hop) -> facts_pb2.PeerLink:
    """Returns what the nearer end has recorded about a hop; an empty record if there is nothing."""
    write = facts.winner(link_key(hop))
    if write is None or write.origin.controller != hop.near:
        return facts_pb2.PeerLink()
    return write.body()


def schedule_in(link: facts_pb2.PeerLink) -> Schedule | None:
    """Returns the schedule of a link that is closed until its next periodic sync; None for any other link."""
    if not link.HasField("next_sync_time"):
        return None
    return Schedule.recorded(link.last_heard_time, link.next_sync_time, link.sync_interval)


def recorded_down_since_ms(facts: Facts, hop: Hop, up_before_ms: float = math.inf) -> int | None:
    """Returns since when the nearer end has not heard the farther one, in milliseconds since the epoch. Returns None if
    the link is up, or if nothing is recorded about it.

    A link that is recorded as up counts as up only if that record arrived here by `up_before_ms`. Clocks of controllers
    can differ, so the result is the earliest of three times: when the peer was last heard, the record's effective time
    minus the silence before it, and the arrival of the record here.
    """
    key = link_key(hop)
    write = facts.winner(key)
    if write is None or write.origin.controller != hop.near:
        return None
    link = write.body()
    received_ms = arrived_ms(facts, key, write)
    if link.state != facts_pb2.PEER_LINK_STATE_DOWN and (received_ms or 0) <= up_before_ms:
        return None
    silence_ms = link.time.ToMilliseconds() - link.last_heard_time.ToMilliseconds()
    bounds: list[int] = [
        link.last_heard_time.ToMilliseconds(),
        effective_ms(facts, key, write) - max(0, silence_ms),
    ]
    if received_ms is not None:
        bounds.append(received_ms)
    return min(bounds)
