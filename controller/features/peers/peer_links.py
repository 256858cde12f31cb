"""Records state changes of sync links as `peer_link` events, and publishes this controller's build to its peers.

The state machine is in `controller/fleet/connectivity/peer_links.py`. It runs for a link only when a session starts or
closes, or while a transition is pending.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Mapping
from functools import partial

from controller.features.peers.leaders import find_recorded_leader, find_session_leader, record_leaders
from controller.fleet.connectivity.peer_links import NextSync, PeerChange, PeerContact, PeerLinks, PeerLinkState
from controller.fleet.connectivity.spectrum import Thresholds
from controller.fleet.log_rollback import list_unfinished_records
from controller.fleet.skew.builds import is_unpublished, publish_build, read_build
from controller.fleet.state_view import timestamp
from controller.fleet.twin.hops import Hop, get_link_key, is_manual
from controller.fleet.twin.progress import find_last_write_ms
from controller.replica.children import get_child_controllers
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.polling import until_next_poll_s, wait_for_poll
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.links import Links
from federation.events.aspects import CHILD_LEADER, EXISTENCE, PEER_LINK
from federation.events.identifiers import Dot
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2

#: Seconds for which changes accumulate before they are recorded. This is precise enough for all connectivity
#: thresholds.
BATCH_INTERVAL_S = 1.0

#: Maximum link changes per commit. Every child has its own stream, so every change needs a signature.
LINKS_PER_COMMIT = 64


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
        #: For each peer with a session, the time since which it has been in sync, and why it has stalled.
        self._sessions: dict[str, tuple[float | None, str]] = {}
        #: When each peer's link must next be checked, in monotonic seconds.
        self._checks: DeadlineQueue[str] = DeadlineQueue()
        #: The domain of each registered child.
        self._children: Mapping[str, str] = {}
        self._has_tree_changed = True
        replica.build_listeners.append(links.changed.set)

    async def run(self, journal: Journal) -> None:
        """Records link changes until cancelled. A previous leader's records stay valid until a change is detected."""
        peer_links = PeerLinks()
        self._links.schedules.next_syncs.clear()
        self._children, self._has_tree_changed = {}, True
        with self._replica.changes.listen(self._on_commit):
            while True:
                self._links.schedules.synced.clear()
                now_s = time.monotonic()
                peers = self._find_changed_sessions() | self._find_changed_members()
                peers.update(iter(partial(self._checks.pop_due, now_s), None))
                await self._record_new_leaders(journal, peers)
                hops = filter(None, map(self._find_hop, sorted(peers)))
                changes = [
                    (hop, change)
                    async for hop in iter_in_slices(hops)
                    if (change := self._check_link(peer_links, hop, time.monotonic())) is not None
                ]
                await self._publish_build(journal, has_contact=bool(changes or self._sessions))
                for start in range(0, len(changes), LINKS_PER_COMMIT):
                    batch = changes[start : start + LINKS_PER_COMMIT]
                    await commit(journal, partial(self._write, changes=batch))
                await self._wait_for_changes()

    async def _wait_for_changes(self) -> None:
        """Waits until a link may have changed, and then for the end of the batch interval or of a periodic sync."""
        due_in_s = (self._checks.next_deadline() or math.inf) - time.monotonic()
        if due_in_s <= 0 or await wait_for_poll(self._links.changed, max(due_in_s, BATCH_INTERVAL_S)):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_next_poll_s(BATCH_INTERVAL_S)):
                    await self._links.schedules.synced.wait()
            self._links.changed.clear()

    async def _publish_build(self, journal: Journal, *, has_contact: bool) -> None:
        """Publishes this controller's build at its first contact with a peer, and whenever the build changes."""
        state, domain, build = self._replica.state, journal.identity.domain, self._replica.controller_build
        if is_unpublished(state, domain, build) and (has_contact or read_build(state, domain) is not None):
            await commit(journal, partial(publish_build, build=build))

    async def _record_new_leaders(self, journal: Journal, peers: set[str]) -> None:
        """Records the leaders that have changed among the children in `peers`, unless this is the root."""
        if self._replica.config.parent is None:
            return
        leaders = [
            (hop, leader)
            async for peer in iter_in_slices(sorted(peers & self._links.children.keys()))
            if (hop := self._find_hop(peer)) is not None
            and (leader := find_session_leader(self._links, peer)) is not None
            and leader != find_recorded_leader(self._replica.state, hop)
        ]
        for start in range(0, len(leaders), LINKS_PER_COMMIT):
            await commit(journal, partial(record_leaders, leaders=leaders[start : start + LINKS_PER_COMMIT]))

    @listens_to(Topic.AUTHORITY_CHANGES, Topic.NON_NODE_KEYS)
    def _on_commit(self, applied: AppliedCommit) -> None:
        self._has_tree_changed |= applied.authority_changed
        for _, subject, aspect in applied.non_node_keys():
            if aspect in (PEER_LINK, CHILD_LEADER):
                self._checks.put(subject.removeprefix("controllers/"), time.monotonic())
                self._links.changed.set()
            elif aspect == EXISTENCE and subject.startswith("domains/"):
                self._has_tree_changed = True
        if self._has_tree_changed:
            self._links.changed.set()

    def _find_changed_sessions(self) -> set[str]:
        """Returns the peers whose session has started, caught up, stalled or closed, and notifies the listeners."""
        peers, self._links.closed_peers = self._links.closed_peers, set()
        sessions = {peer: driver.status for peer, driver in self._links.get_active_sessions().items()}
        if sessions != self._sessions:
            peers.update(peer for peer, _ in sessions.items() ^ self._sessions.items())
            self._sessions = sessions
            for listener in self._links.session_listeners:
                listener()
        return peers

    def _find_changed_members(self) -> set[str]:
        """After a change to the domain tree, returns the parent, the new children and any unregistered children."""
        if not self._has_tree_changed:
            return set()
        config, known_children = self._replica.config, self._children
        self._children = get_child_controllers(config, self._replica.state)
        self._has_tree_changed = False
        peers = {*self._children, *self._links.children}.difference(known_children)
        return peers if config.parent is None else peers | {config.parent.controller}

    def _find_hop(self, peer: str) -> Hop | None:
        """Returns the link to the configured parent, or to a child that is registered or connected."""
        config, table = self._replica.config, self._replica.state.authority
        if config.parent is not None and peer == config.parent.controller:
            return Hop(config.controller.id, peer, config.controller.domain)
        domain = self._children.get(peer)
        if domain is None and peer in self._links.children:
            domain = table.find_domain_served_by(peer)
        if domain is None or table.get_path(domain) is None:
            return None
        return Hop(config.controller.id, peer, domain)

    def _check_link(self, peer_links: PeerLinks, hop: Hop, now_s: float) -> PeerChange | None:
        """Updates the state machine of one sync link, and returns the state change if there is one."""
        inherited_dot = self._get_inherited_record(hop)
        if hop.far not in peer_links or inherited_dot not in (None, self._loaded_records[hop.far]):
            self._loaded_records[hop.far] = inherited_dot
            self._load_state(peer_links, hop, now_s)
        driver = self._links.find_active_session(hop.far)
        stall = driver.stall if driver is not None else ""
        in_sync = driver.in_sync_period is not None if driver and not stall else None
        has_backlog = (
            driver is not None and driver.in_sync_period is None and driver.session.heartbeats.peer_has_backlog
        )
        next_sync = self._links.schedules.next_syncs.get(hop.far)
        contact = PeerContact(self._links.last_current_s(hop.far), in_sync, next_sync, has_backlog, stall)
        thresholds = self._domain_thresholds.get(hop.domain, self._default_thresholds)
        change = peer_links.update(hop.far, contact, thresholds.autonomous_after_s, now_s)
        if (due_s := peer_links.compute_next_update_s(hop.far, contact, now_s)) is not None:
            self._checks.put(hop.far, due_s)
        return change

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
        """Loads a link's recorded state, using the write time of the peer's last event as the last contact."""
        state = self._replica.state
        link = get_link_key(hop).read(state)
        # Upstream controllers use the last contact as the as-of time of a child's data.
        is_air_gapped_child = is_manual(state.authority, hop) and hop.domain != self._replica.identity.domain
        restores = list_unfinished_records(state, hop.domain) if is_air_gapped_child else ()
        last_contact_ms = find_last_write_ms(state, hop.far, wall_clock_ms(), before_restores=restores)
        # An earlier incarnation's link is confirmed anew, which also tells the peers that this incarnation is running.
        is_new = link is None or self._loaded_records[hop.far] is not None
        recorded_state = PeerLinkState.NEW if is_new else PeerLinkState.UP
        if link is not None and link.state == records_pb2.PEER_LINK_STATE_DOWN:
            recorded_state = PeerLinkState.DOWN
            last_contact_ms = max(last_contact_ms, link.last_heard_time.ToMilliseconds())
        last_contact_s = (
            None if link is None and not last_contact_ms else now_s - max(0, wall_clock_ms() - last_contact_ms) / 1000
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
            link = records_pb2.PeerLink(
                state=records_pb2.PEER_LINK_STATE_UP
                if change.state is PeerLinkState.UP
                else records_pb2.PEER_LINK_STATE_DOWN,
                reason=change.reason,
                evidence=change.evidence,
                time=timestamp(proposal.wall_ms),
            )
            if change.heard_s is not None:
                # Both times come from one clock reading, so that their difference survives a clock adjustment.
                silence_ms = max(0, round((time.monotonic() - change.heard_s) * 1000))
                link.last_heard_time.FromMilliseconds(max(0, proposal.wall_ms - silence_ms))
            if change.next_sync is not None:
                due_in_ms = int((change.next_sync.due_s - time.monotonic()) * 1000)
                link.next_sync_time.FromMilliseconds(proposal.wall_ms + due_in_ms)
                link.sync_interval.FromMilliseconds(int(change.next_sync.interval_s * 1000))
            proposal.write(*get_link_key(hop), link, principal=f"controller:{hop.near}")
