"""Finds the route between two controllers in the domain tree, and reads the recorded state of each hop.

Both ends of a link record its state in the child's domain (`souverix.internal.v1.PeerLink`). This module uses the
record from the nearer end, whose events still reach this controller while the link is down.
"""

import math
from typing import Final, NamedTuple

from controller.fleet.connectivity.schedule import (
    DEFAULT_FREQUENCY_S,
    DEFAULT_MANUAL_FREQUENCY_S,
    OVERDUE_INTERVALS,
    Schedule,
)
from controller.fleet.state_view import StateView, arrived_ms, committed_state, get_authority_table, get_effective_ms
from federation.events.aspects import CHILD_VERIFICATION, PEER_LINK
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2

#: Sync modes in which a link is expected to stay up.
CONTINUOUS: Final = (authority_pb2.SYNC_MODE_UNSPECIFIED, authority_pb2.SYNC_MODE_CONTINUOUS)


class Hop(NamedTuple):
    """A link between two controllers, directed away from the local controller."""

    near: str
    far: str
    #: The domain of the link's child controller.
    domain: str


def get_controller_chain(table: AuthorityTable, domain: str) -> list[tuple[str, str]]:
    """Returns (domain, controller) for each domain from the root down to `domain` that has its own controller."""
    records = map(table.get_record, table.get_path(domain) or ())
    return [(record.domain, record.controller) for record in records if record and record.controller]


def hops_between(table: AuthorityTable, own_domain: str, domain: str) -> list[Hop]:
    """Returns the links between the controllers of two domains, nearest first.

    The list is empty if the domains share a controller or the route is unknown.
    """
    if domain == own_domain:
        return []
    own_chain, target_chain = get_controller_chain(table, own_domain), get_controller_chain(table, domain)
    common_length = 0
    for own_entry, target_entry in zip(own_chain, target_chain, strict=False):
        if own_entry != target_entry:
            break
        common_length += 1
    if not common_length:
        return []
    upstream_hops = [
        Hop(own_chain[index][1], own_chain[index - 1][1], own_chain[index][0])
        for index in range(len(own_chain) - 1, common_length - 1, -1)
    ]
    downstream_hops = [
        Hop(target_chain[index - 1][1], target_chain[index][1], target_chain[index][0])
        for index in range(common_length, len(target_chain))
    ]
    return upstream_hops + downstream_hops


def is_continuous_link(table: AuthorityTable, hop: Hop) -> bool:
    """Returns whether a link is configured for continuous sync."""
    record = table.records.get(hop.domain)
    return record is None or record.sync.mode in CONTINUOUS


def is_manual(table: AuthorityTable, hop: Hop) -> bool:
    """Returns whether a link syncs only through bundles or on request."""
    record = table.records.get(hop.domain)
    return record is not None and record.sync.mode == authority_pb2.SYNC_MODE_MANUAL


def is_opportunistic(table: AuthorityTable, hop: Hop) -> bool:
    """Returns whether a link syncs whenever it has a contact."""
    record = table.records.get(hop.domain)
    return record is not None and record.sync.mode == authority_pb2.SYNC_MODE_OPPORTUNISTIC


def is_behind_air_gap(state_view: StateView, domain: str) -> bool:
    """Returns whether a manual link separates this controller from a domain."""
    table = get_authority_table(state_view)
    own_domain = table.find_domain_served_by(committed_state(state_view).controller) or ""
    return any(is_manual(table, hop) for hop in hops_between(table, own_domain, domain))


def get_allowance_ms(table: AuthorityTable, hop: Hop, default_frequency_s: float = 0) -> int:
    """Returns how old the data from an unscheduled link may be before it is overdue, or 0 without a frequency."""
    frequency_ms = table.records[hop.domain].sync.frequency.ToMilliseconds()
    return int(OVERDUE_INTERVALS * (frequency_ms or default_frequency_s * 1000))


def estimate_air_gap_delay_ms(table: AuthorityTable, own_domain: str, domain: str) -> int:
    """Returns how long a change may normally take to cross the manual links to a domain, or 0 if there are none."""
    return sum(
        get_allowance_ms(table, hop, DEFAULT_MANUAL_FREQUENCY_S)
        for hop in hops_between(table, own_domain, domain)
        if is_manual(table, hop)
    )


def estimate_unscheduled_delay_ms(table: AuthorityTable, own_domain: str, domain: str) -> int:
    """Returns how long a change may normally take to cross the manual and opportunistic links to a domain.

    A link counts even while it is up, because its contact can end at any moment.
    """
    return estimate_air_gap_delay_ms(table, own_domain, domain) + sum(
        get_allowance_ms(table, hop, DEFAULT_FREQUENCY_S)
        for hop in hops_between(table, own_domain, domain)
        if is_opportunistic(table, hop)
    )


def get_link_key(hop: Hop) -> Key[records_pb2.PeerLink]:
    """Returns the key under which the nearer controller records a hop's state."""
    return Key(hop.domain, f"controllers/{hop.far}", PEER_LINK)


def recorded_link(state_view: StateView, hop: Hop) -> records_pb2.PeerLink:
    """Returns the nearer controller's record of a hop, or an empty message if there is none."""
    write = state_view.winner(get_link_key(hop))
    if write is None or write.origin.controller != hop.near:
        return records_pb2.PeerLink()
    return write.body()


def get_mismatch_key(hop: Hop) -> Key[records_pb2.ChildVerification]:
    """Returns the key under which the parent `hop.near` records a state mismatch with its child."""
    return Key(hop.domain, f"controllers/{hop.far}", CHILD_VERIFICATION)


def has_recorded_mismatch(state_view: StateView, hop: Hop) -> bool:
    """Returns whether the parent `hop.near` has recorded that its child's state differs from its own."""
    return any(
        write.origin.controller == hop.near and write.body().mismatch
        for write in state_view.siblings(get_mismatch_key(hop))
    )


def parse_link_schedule(link: records_pb2.PeerLink) -> Schedule | None:
    """Returns the schedule of a link that is closed until its next periodic sync, or None for any other link."""
    if not link.HasField("next_sync_time"):
        return None
    return Schedule.from_record(link.last_heard_time, link.next_sync_time, link.sync_interval)


def get_recorded_down_since_ms(state_view: StateView, hop: Hop, up_before_ms: float = math.inf) -> int | None:
    """Returns when a hop went down, in milliseconds since the epoch, or None if it is up or has no record.

    A record that shows the link as up is only trusted if it arrived by `up_before_ms`. To tolerate clock skew, the
    result is the earliest of three times: the recorded last contact, the record's effective time minus the preceding
    silence, and the record's local arrival time.
    """
    key = get_link_key(hop)
    write = state_view.winner(key)
    if write is None or write.origin.controller != hop.near:
        return None
    link = write.body()
    received_ms = arrived_ms(state_view, key, write)
    if link.state != records_pb2.PEER_LINK_STATE_DOWN and (received_ms or 0) <= up_before_ms:
        return None
    silence_ms = link.time.ToMilliseconds() - link.last_heard_time.ToMilliseconds()
    bounds: list[int] = [
        link.last_heard_time.ToMilliseconds(),
        get_effective_ms(state_view, key, write) - max(0, silence_ms),
    ]
    if received_ms is not None:
        bounds.append(received_ms)
    return min(bounds)
