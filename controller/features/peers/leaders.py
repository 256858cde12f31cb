"""Tracks the leaders of other controllers.

A peer names its leader when it opens a sync session. Only leaders have sessions, so the name stays valid until the
session ends. A parent records each change of a child's leader, for the upstream controllers that have no such session.
"""

from collections.abc import Iterable

from controller.auth.authorizer import MAX_ID_LENGTH
from controller.fleet.twin.hops import Hop, get_link_key
from controller.sync.links import Links
from federation.events.aspects import CHILD_LEADER
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import PeerLeader


def find_session_leader(links: Links, peer: str) -> PeerLeader | None:
    """Returns the leader of a direct peer, or None if the peer is not connected."""
    driver = links.find_active_session(peer)
    if driver is None:
        return None
    hello = driver.session.peer_hello
    return PeerLeader(
        replica=hello.replica[:MAX_ID_LENGTH], log_kind=hello.log_kind[:MAX_ID_LENGTH], lease_ttl_s=hello.lease_ttl_s
    )


def find_recorded_leader(state: FederationState, hop: Hop) -> PeerLeader | None:
    """Returns the leader of `hop.far` as last recorded by `hop.near`, or None if there is no such record."""
    write = state.winner(_get_key(hop))
    return write.body() if write is not None and write.origin.controller == hop.near else None


def record_leaders(proposal: Proposal, leaders: Iterable[tuple[Hop, PeerLeader]]) -> None:
    """Adds a record of each child's leader to the proposed commit."""
    for hop, leader in leaders:
        proposal.write(*_get_key(hop), leader, principal=f"controller:{hop.near}")


def _get_key(hop: Hop) -> Key[PeerLeader]:
    return Key(hop.domain, get_link_key(hop).subject, CHILD_LEADER)
