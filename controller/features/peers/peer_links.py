"""Records state changes of sync links as `peer_link` events.

The state machine is in `controller/fleet/connectivity/peer_links.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator

from controller.fleet.connectivity.peer_links import (
    NextSync,
    PeerChange,
    PeerContact,
    PeerLinks,
    PeerLinkState,
)
from controller.fleet.connectivity.spectrum import Thresholds
from controller.fleet.state_view import timestamp
from controller.fleet.twin.hops import Hop, get_link_key
from controller.replica.children import get_child_controllers
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.links import Links
from federation.events.identifiers import Dot
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2

#: Seconds between checks of the sync sessions. This is precise enough for all connectivity thresholds.
POLL_INTERVAL_S = 1.0


class PeerLinkRecorder:
    """The leader task that records the state of this controller's sync links."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        connectivity = replica.config.connectivity
        self._default_thresholds: Thresholds = connectivity
        self._domain_thresholds = {override.domain: override for override in connectivity.domains}
        #: For each peer, the record from an earlier incarnation that its state was last loaded from.
        self._loaded_records: dict[str, Dot | None] = {}
        #: For each peer with a session, the time since which it has been in sync.
        self._sessions: dict[str, float | None] = {}

    async def run(self, journal: Journal) -> None:
        """Records link changes until cancelled. A previous leader's records stay valid until a change is detected."""
        peer_links = PeerLinks()
        self._links.schedules.next_syncs.clear()
        while True:
            self._links.schedules.synced.clear()
            self._announce_sessions()
            now_s = time.monotonic()
            changes = [
                (hop, change)
                for hop in self._hops()
                if (change := self._check_link(peer_links, hop, now_s)) is not None
            ]
            if changes:
                await commit(journal, lambda p, changes=changes: self._write(p, changes))  # type: ignore[misc]
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._links.schedules.synced.wait(), POLL_INTERVAL_S)

    def _announce_sessions(self) -> None:
        """Notifies the session listeners if a sync session has opened, closed or changed its in-sync status."""
        sessions = {
            peer: self._links.in_sync_since_s(peer) for peer in self._links.get_active_sessions()
        }
        if sessions != self._sessions:
            self._sessions = sessions
            for listener in self._links.session_listeners:
                listener()

    def _hops(self) -> Iterator[Hop]:
        """Yields the links to the configured parent, and to every child that is registered or has connected."""
        config, table = self._replica.config, self._replica.state.authority
        own_controller = config.controller.id
        if config.parent is not None:
            yield Hop(own_controller, config.parent.controller, config.controller.domain)
        domains = get_child_controllers(config, self._replica.state)
        for controller in sorted(domains.keys() | self._links.children.keys()):
            domain = domains.get(controller) or table.find_domain_served_by(controller)
            if domain is not None and table.get_path(domain) is not None:
                yield Hop(own_controller, controller, domain)

    def _check_link(self, peer_links: PeerLinks, hop: Hop, now_s: float) -> PeerChange | None:
        """Updates the state machine of one sync link, and returns the state change if there is one."""
        inherited_dot = self._get_inherited_record(hop)
        if hop.far not in peer_links or inherited_dot not in (None, self._loaded_records[hop.far]):
            self._loaded_records[hop.far] = inherited_dot
            self._load_state(peer_links, hop, now_s)
        driver = self._links.get_active_sessions().get(hop.far)
        in_sync = driver.session.last_in_sync_ms is not None if driver is not None else None
        has_backlog = (
            driver is not None
            and driver.in_sync_period is None
            and driver.session.heartbeats.peer_has_backlog
        )
        next_sync = self._links.schedules.next_syncs.get(hop.far)
        contact = PeerContact(self._links.last_frame_s(hop.far), in_sync, next_sync, has_backlog)
        thresholds = self._domain_thresholds.get(hop.domain, self._default_thresholds)
        return peer_links.update(hop.far, contact, thresholds.autonomous_after_s, now_s)

    def _get_inherited_record(self, hop: Hop) -> Dot | None:
        """Returns the event ID of a link's state record if the record predates this controller's current incarnation,
        or None.

        After a restore, a peer can replicate such a record back at any time, and the link state must then be reloaded.
        """
        write = self._replica.state.winner(get_link_key(hop))
        if write is None or write.origin.controller != hop.near:
            return None
        return write.dot if write.origin.incarnation < self._replica.incarnation else None

    def _load_state(self, peer_links: PeerLinks, hop: Hop, now_s: float) -> None:
        """Loads a link's recorded state, using the local commit time of the peer's last event as the last contact."""
        state = self._replica.state
        link = get_link_key(hop).read(state)
        last_contact_ms = max(
            (
                time_ms
                for stream, stream_state in state.streams.items()
                if stream.origin.controller == hop.far
                and (time_ms := stream_state.index.commit_time_ms(stream_state.received))
                is not None
            ),
            default=None,
        )
        recorded_state = PeerLinkState.UP
        if link is not None and link.state == facts_pb2.PEER_LINK_STATE_DOWN:
            recorded_state = PeerLinkState.DOWN
            last_contact_ms = max(last_contact_ms or 0, link.last_heard_time.ToMilliseconds())
        last_contact_s = (
            None
            if last_contact_ms is None
            else now_s - max(0, wall_clock_ms() - last_contact_ms) / 1000
        )
        next_sync = None
        if link is not None and link.HasField("next_sync_time"):
            due_s = now_s + (link.next_sync_time.ToMilliseconds() - wall_clock_ms()) / 1000
            interval_s = link.sync_interval.ToMilliseconds() / 1000
            recorded_state = PeerLinkState.SCHEDULED
            next_sync = NextSync.restore(min(due_s, now_s + interval_s), interval_s, now_s)
            self._links.schedules.next_syncs.setdefault(hop.far, next_sync)
        peer_links.restore(hop.far, recorded_state, last_contact_s, now_s, next_sync)

    def _write(self, proposal: Proposal, changes: list[tuple[Hop, PeerChange]]) -> None:
        """Adds a link state record for each change to the proposed commit."""
        for hop, change in changes:
            # Derive both times from a single clock reading, so that their difference stays correct if the clock is
            # adjusted.
            silence_ms = max(0, int((time.monotonic() - change.heard_s) * 1000))
            link = facts_pb2.PeerLink(
                state=facts_pb2.PEER_LINK_STATE_UP
                if change.state is PeerLinkState.UP
                else facts_pb2.PEER_LINK_STATE_DOWN,
                reason=change.reason,
                evidence=change.evidence,
                last_heard_time=timestamp(proposal.wall_ms - silence_ms),
                time=timestamp(proposal.wall_ms),
            )
            if change.next_sync is not None:
                due_in_ms = int((change.next_sync.due_s - time.monotonic()) * 1000)
                link.next_sync_time.FromMilliseconds(proposal.wall_ms + due_in_ms)
                link.sync_interval.FromMilliseconds(int(change.next_sync.interval_s * 1000))
            proposal.write(*get_link_key(hop), link, principal=f"controller:{hop.near}")
