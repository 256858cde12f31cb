"""Records the connectivity mode of this controller's nodes as `link_state` events.

Modes are decided in `controller/fleet/connectivity`. A heartbeat alone writes no event.

Invariant: a node of this controller is recorded as connected only while this controller observes it, apart from the
grace period of a failover. Records also arrive from elsewhere: a move copies them, and peers return them after a
restore or a rebuild. Each such record is compared with the node's actual link, and replaced if it differs.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator
from datetime import timedelta
from functools import cache
from itertools import islice

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.commands.targets import delivered_domains
from controller.fleet.connectivity.due import estimate_connect_s
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE, Mode
from controller.fleet.connectivity.table import ABSENT_MODES, Disconnect, ModeChange
from controller.fleet.node_flags import HAS_LINK, list_flagged
from controller.fleet.state_view import exists, find_node_placement, timestamp
from controller.nodelink.connectivity_history import STORM_NODES, ChangeQueue, PendingChange
from controller.nodelink.last_observation import LastObservation
from controller.nodelink.link import Link
from controller.nodelink.links import RETIME_FACTOR, Links
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import MAX_SUBMISSION_RECORDS, commit
from controller.scheduling.polling import POLL_INTERVAL_S, wait_for_poll
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.token_bucket import TokenBucket
from federation.errors import SigningKeyNotActive
from federation.events.aspects import LINK_STATE, PLACEMENT
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.v1 import connectivity_pb2

_log = logging.getLogger(__name__)

#: Grace period for reconnecting after a failover, in lease TTLs: one to abandon the old stream, two for the backoff.
RECONNECT_LEASES = 3

#: Minimum grace period for reconnecting, regardless of the lease TTL.
MIN_RECONNECT_S = 10.0

#: Number of nodes to load after a failover before yielding to other tasks. A slice takes tens of milliseconds.
NODES_PER_SLICE = 1_000

_MODES: frozenset[int] = frozenset(Mode)

#: The modes in which a node's last report counts as current.
_CONNECTED_MODES: frozenset[int] = frozenset((Mode.LIVE, Mode.DELAYED))

#: Burst limit for transition commits. High enough to record every step when only one or two nodes reconnect.
COMMITS_BURST = 10

#: Sustained rate of transition commits. During a reconnect storm, changes are batched and only each node's latest mode
#: is recorded.
COMMITS_PER_S = 5.0

#: Interval between sweeps while links change or timers are about to expire. Precise enough for all thresholds, and
#: cheap even with a million nodes.
SWEEP_INTERVAL_S = 1.0

#: Pause between the batches of a sweep, so that an RPC is delayed by at most one batch.
SWEEP_PAUSE_S = 0.01


class ConnectivityRecorder:
    """Records node connectivity transitions while this replica is the leader."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        self._table = replica.connectivity
        self._queue = ChangeQueue(self._ends_recorded_connection)
        self._commit_limiter = TokenBucket(COMMITS_PER_S, COMMITS_BURST, time.monotonic())
        self._wake_event = asyncio.Event()
        self._table.on_sweep_needed = self._wake_event.set
        #: The nodes whose record was written elsewhere, and has not been compared with their link yet.
        self._unverified_nodes: set[str] = set()
        self._served_domains: frozenset[str] = frozenset()
        self._has_tree_changed = False
        self.last_observation = LastObservation(replica)
        self._logged_interval_s = links.timing.interval_s

    def link_opened(self, link: Link) -> None:
        """Records that a node has connected. Called when the first frame after the welcome arrives."""
        if link.node not in self._table:
            self._load_node(link.node, link.domain, 0.0)
        now_s = time.monotonic()
        change = self._table.record_connect(
            link.node, link.domain, link.backlog_reports, now_s, link.handshake_rtt_s, link.connect_interval_s
        )
        # For a scheduled connection, the relay and agent instance ID are recorded when the connection closes.
        self._enqueue(change if change or link.connect_interval_s else self._detect_path_change(link, now_s))

    def record_replay_progress(self, link: Link, report_count: int) -> None:
        """Records how many reports of a node's backlog have arrived so far."""
        self._enqueue(self._table.record_replay_progress(link.node, report_count, time.monotonic()))

    def record_replay_complete(self, link: Link) -> None:
        """Records that a node's entire backlog has been applied."""
        self._enqueue(self._table.record_replay_complete(link.node, time.monotonic(), link.handshake_rtt_s))

    def link_closed(self, link: Link) -> None:
        """Records that a node has disconnected, unless the cause was on the controller's side."""
        close_reason = link.end_reason
        if close_reason is None or not close_reason.is_transition:
            return
        disconnect, next_connection_s = (
            Disconnect(close_reason.reason, close_reason.evidence),
            link.next_connection_s(),
        )
        if link.has_completed_scheduled_connection():
            disconnect = Disconnect(VISIT_COMPLETE, "")
        path = (_relay_id(link), link.agent_instance_id) if link.connect_interval_s else None
        self.record_disconnect(link.node, disconnect, next_connection_s, path)

    def record_disconnect(
        self, node: str, disconnect: Disconnect, return_s: float | None = None, path: tuple[str, str] | None = None
    ) -> None:
        """Records a disconnect. Links on which the node never responded are ignored, so they do not reset its timeout.

        Args:
            node: The node ID.
            disconnect: Why the link closed.
            return_s: The monotonic time at which the next scheduled connection is due, if known.
            path: For a scheduled connection, the relay ID and agent instance ID of the closed link.
        """
        now_s = time.monotonic()
        measurements = self._table.get_measurements(node, now_s)
        if measurements is not None and measurements.linked:
            stopped = disconnect.reason == "agent_stopped"
            change = self._table.record_disconnect(node, disconnect, now_s, stopped=stopped, return_s=return_s)
            self._enqueue(change, path)

    async def run(self, journal: Journal) -> None:
        """Records transitions until cancelled. Nodes of the previous leader get a grace period to reconnect."""
        self._queue.clear()
        self._table.clear()
        self._served_domains = delivered_domains(self._replica.state.authority, journal.identity.controller)
        try:
            with self._replica.changes.listen(self._on_commit):
                await self._load_recorded_modes()
                for link in self._links:
                    if link.has_answered:
                        self.link_opened(link)
                while True:
                    await self._verify_foreign_records()
                    await self._sweep()
                    await self._record_until_next_sweep(journal)
        except SigningKeyNotActive:
            # The records that could not be corrected must get no grace period when this task restarts.
            self.last_observation.observing_from_s = math.inf
            await self.last_observation.forget()
            raise
        finally:
            self.last_observation.observing_from_s = math.inf
            self._table.clear()

    async def _record_until_next_sweep(self, journal: Journal) -> None:
        self._wake_event.clear()
        has_work = self._table.needs_sweep or len(self._queue) or self._unverified_nodes or self._has_tree_changed
        if has_work or await wait_for_poll(self._wake_event):
            await self._record_until(journal, time.monotonic() + SWEEP_INTERVAL_S)

    async def _sweep(self) -> None:
        self._scale_timing(self._table.count_expected_nodes())
        for changes in self._table.sweep(time.monotonic(), horizon_s=POLL_INTERVAL_S + SWEEP_INTERVAL_S):
            for change in changes:
                self._enqueue(change)
            await asyncio.sleep(SWEEP_PAUSE_S)

    @listens_to(Topic.AUTHORITY_CHANGES, LINK_STATE, PLACEMENT)
    def _on_commit(self, applied: AppliedCommit) -> None:
        if applied.authority_changed:
            self._has_tree_changed = True
            self._wake_event.set()
        state, own_origin = self._replica.state, self._replica.identity.origin
        for key in applied.select_keys(LINK_STATE, PLACEMENT):
            if key.domain not in self._served_domains:
                continue
            if any(
                write.origin != own_origin or write.event().HasField("moved_from")
                for write in state.siblings(Key(key.domain, key.subject, LINK_STATE))
            ):
                self._unverified_nodes.add(key.subject)
                self._wake_event.set()

    async def _verify_foreign_records(self) -> None:
        """Compares the records that were written elsewhere, or belong to a newly served domain, with the links."""
        state = self._replica.state
        if self._has_tree_changed:
            self._has_tree_changed, known_domains = False, self._served_domains
            self._served_domains = delivered_domains(state.authority, state.controller)
            for domain in self._served_domains - known_domains:
                self._unverified_nodes.update(state.iter_subjects(domain, "nodes"))
        subjects, self._unverified_nodes = self._unverified_nodes, set()
        async for subject in iter_in_slices(subjects):
            placement = find_node_placement(state, subject)
            if placement is not None and placement.domain in self._served_domains:
                self._verify_record(subject.partition("/")[2], placement.domain)

    def _verify_record(self, node: str, domain: str) -> None:
        """Restates the mode of a node that this leader has heard from. Any other node gets no grace period."""
        now_s = time.monotonic()
        measured = self._table.get_measurements(node, now_s)
        if (
            measured is None
            or (not measured.linked and measured.in_sync_s is None)
            or (measured.mode in _CONNECTED_MODES and self._awaits_reconnect_after_move(node, domain))
        ):
            self._table.forget(node)
            self._load_node(node, domain, 0.0)
            return
        self._enqueue(
            ModeChange(
                node,
                measured.mode,
                measured.mode,
                "record_corrected",
                "a moved or recovered record did not match the node's connection",
                now_s,
                measured.last_seen_s,
                measured.rtt_s,
                measured.interval_s,
                measured.backlog,
                measured.expected_s,
            )
        )

    def _awaits_reconnect_after_move(self, node: str, domain: str) -> bool:
        """Returns whether a move has marked a node as offline, because its copied report may be outdated."""
        link, recorded_link = self._links.get(node), LINK_STATE.read(self._replica.state, domain, f"nodes/{node}")
        return recorded_link is not None and recorded_link.reason == "moved" and not (link and link.is_open)

    async def _record_until(self, journal: Journal, end_s: float) -> None:
        """Commits queued mode changes, subject to rate limits, until the monotonic time `end_s`.

        Returns early if there are records to verify.
        """
        while True:
            self._wake_event.clear()
            now_s = time.monotonic()
            while now_s < end_s and (due := self._queue.pop_due(now_s, MAX_SUBMISSION_RECORDS)):
                await commit(journal, lambda proposal, due=due: self._draft_changes(proposal, due))  # type: ignore[misc]
                # Sleep until the token bucket refills; there is no event to wait for.
                while not self._commit_limiter.take(now_s := time.monotonic()):  # noqa: ASYNC110
                    await asyncio.sleep(self._commit_limiter.wait_s(now_s))
            if now_s >= end_s or self._unverified_nodes or self._has_tree_changed:
                return
            if len(self._queue) >= STORM_NODES:
                # Finding due changes scans the whole queue, so poll instead of waking up for every new change.
                await asyncio.sleep(1 / COMMITS_PER_S)
                continue
            next_due_s = self._queue.wait_s(now_s)
            wait_s = end_s - now_s if next_due_s is None else min(next_due_s, end_s - now_s)
            try:
                async with asyncio.timeout(wait_s):
                    await self._wake_event.wait()
            except TimeoutError:
                continue

    def _enqueue(self, change: ModeChange | None, path: tuple[str, str] | None = None) -> None:
        if change is None:
            return
        self._queue.add(change, path)
        self._wake_event.set()

    def _ends_recorded_connection(self, change: ModeChange) -> bool:
        """Returns whether the node is recorded as connected, but is no longer connected after `change`."""
        if change.mode in _CONNECTED_MODES:
            return False
        state, subject = self._replica.state, f"nodes/{change.node}"
        placement = find_node_placement(state, subject)
        recorded_link = LINK_STATE.read(state, placement.domain, subject) if placement else None
        return recorded_link is not None and recorded_link.mode in _CONNECTED_MODES

    def _detect_path_change(self, link: Link, now_s: float) -> ModeChange | None:
        """Returns a `ModeChange` with an unchanged mode if the node switched relays or its agent restarted, otherwise
        None.
        """
        recorded_link = LINK_STATE.read(self._replica.state, link.domain, f"nodes/{link.node}")
        measurements = self._table.get_measurements(link.node, now_s)
        relay = _relay_id(link)
        if recorded_link is None or measurements is None:
            return None
        if recorded_link.relay != relay:
            reason = "path_changed"
            detail = f"connected through relay {relay}" if relay else "connected directly"
        elif recorded_link.agent_instance_id != link.agent_instance_id:
            reason, detail = "agent_restarted", "the agent restarted"
        else:
            return None
        mode = measurements.mode
        return ModeChange(link.node, mode, mode, reason, detail, now_s, now_s, None, None, measurements.backlog)

    def _scale_timing(self, node_count: int) -> None:
        """Scales the heartbeat timing and connectivity thresholds to the node count."""
        self._links.set_node_count(node_count)
        timing = self._links.timing
        self._table.apply_timing(timing)
        if not 1 / RETIME_FACTOR < timing.interval_s / self._logged_interval_s < RETIME_FACTOR:
            self._logged_interval_s = timing.interval_s
            fields = {"nodes": timing.nodes, "interval_s": round(timing.interval_s, 1)}
            _log.info("heartbeat interval changed", extra=fields)

    async def _load_recorded_modes(self) -> None:
        """Loads the recorded modes of all nodes.

        A first pass counts the nodes, because the reconnect grace period depends on their number. Nodes that connect in
        the meantime are skipped, because their state is newer than the record.
        """
        unobserved_s = await self.last_observation.read_age_s()
        observed_s = time.monotonic() - unobserved_s
        expected_nodes: set[str] = set()
        async with contextlib.aclosing(self._iter_link_states()) as records:
            async for subject, _, recorded_link in records:
                if int(recorded_link.mode) not in ABSENT_MODES:
                    expected_nodes.add(subject.partition("/")[2])
                if len(expected_nodes) >= self._links.max_links:
                    break
        self._scale_timing(len(expected_nodes))
        timing = self._links.timing
        grace_s = max(MIN_RECONNECT_S, RECONNECT_LEASES * timing.lease_ttl_s, timing.failover_s)
        # The previous leader would have recorded any longer silence.
        heard_s = observed_s - timing.node_silence_s - grace_s
        if unobserved_s > grace_s:
            grace_s = 0.0
        async for subject, domain, recorded_link in self._iter_link_states():
            self._load(subject, domain, recorded_link, grace_s, heard_s)
        self.last_observation.observing_from_s = time.monotonic() + (grace_s if expected_nodes else 0)
        if not expected_nodes:
            await self.last_observation.update()

    async def _iter_link_states(self) -> AsyncGenerator[tuple[str, str, connectivity_pb2.LinkState]]:
        """Yields (subject, domain, link state) for this controller's nodes."""
        state = self._replica.state
        for domain in sorted(self._served_domains):
            subjects = iter(list_flagged(state, domain, HAS_LINK))
            while batch := list(islice(subjects, NODES_PER_SLICE)):
                evicted = [name for name in batch if state.table.mark(domain, name) is not None]
                events = await self._replica.store.links(domain, evicted)
                scan = StateScan(state)
                for subject in batch:
                    if events.get(subject) and state.table.mark(domain, subject) is not None:
                        stored_link = event_pb2.Event.FromString(events[subject]).link_state
                        remove_invalid(stored_link)
                        yield subject, domain, stored_link
                    elif (recorded_link := LINK_STATE.read(scan, domain, subject)) is not None:
                        yield subject, domain, recorded_link

    def _load_node(self, node: str, domain: str, grace_s: float) -> None:
        """Loads the recorded mode of one node into the table."""
        subject = f"nodes/{node}"
        recorded_link = LINK_STATE.read(self._replica.state, domain, subject)
        self._load(subject, domain, recorded_link, grace_s)

    def _load(
        self,
        subject: str,
        domain: str,
        recorded_link: connectivity_pb2.LinkState | None,
        grace_s: float,
        heard_s: float = -math.inf,
    ) -> None:
        """Adds a node to the connectivity table in its recorded mode, and allows it `grace_s` seconds to reconnect.

        `heard_s` is a monotonic time at which the node was still connected, if its record is LIVE or DELAYED.
        """
        node = subject.partition("/")[2]
        if node in self._table or recorded_link is None or recorded_link.mode not in _MODES:
            return
        now_s = time.monotonic()
        grace_s += int(estimate_connect_s(recorded_link.quality.rtt.ToMilliseconds() / 1000))
        last_seen = recorded_link.last_seen_time if recorded_link.HasField("last_seen_time") else recorded_link.since
        interval_s, expected_s = None, -math.inf
        if recorded_link.HasField("sync_interval"):
            interval_s = recorded_link.sync_interval.ToMilliseconds() / 1000
            if recorded_link.HasField("return_time"):
                due_in_s = (recorded_link.return_time.ToMilliseconds() - wall_clock_ms()) / 1000
                expected_s = now_s + min(due_in_s, interval_s)
        last_seen_s = now_s - _age_s(last_seen)
        if recorded_link.mode in _CONNECTED_MODES:
            last_seen_s = max(last_seen_s, heard_s)
        self._table.restore(
            node,
            domain,
            Mode(recorded_link.mode),
            last_seen_s,
            interval_s,
            now_s + grace_s,
            _failover_disconnect(grace_s),
            expected_s,
        )

    def _draft_changes(self, proposal: Proposal, due: list[PendingChange]) -> None:
        """Writes a link state record for each change that differs from the node's recorded state."""
        authority_table = proposal.state.authority
        domains = delivered_domains(authority_table, proposal.identity.controller)
        for change, coalesced_count, path in due:
            subject = f"nodes/{change.node}"
            placement = find_node_placement(proposal, subject)
            if placement is None or placement.domain not in domains or not exists(proposal, placement.domain, subject):
                self._table.forget(change.node)
                continue
            key = Key(placement.domain, subject, LINK_STATE)
            recorded_link = key.read(proposal) or connectivity_pb2.LinkState()
            recorded_path = (recorded_link.relay, recorded_link.agent_instance_id)
            link = self._links.get(change.node)
            relay, agent_instance_id = (
                (_relay_id(link), link.agent_instance_id) if link is not None else path or recorded_path
            )
            is_same_mode = recorded_link.mode == int(change.mode)
            is_scheduled = is_same_mode and change.mode is Mode.EDGE_CACHED
            if is_same_mode and not is_scheduled and (relay, agent_instance_id) == recorded_path:
                continue
            message = _build_link_state(change, 0 if is_scheduled else coalesced_count)
            if is_scheduled:
                message.since.CopyFrom(recorded_link.since)
            message.previous_mode, message.relay, message.agent_instance_id = (
                recorded_link.mode,
                relay,
                agent_instance_id,
            )
            proposal.write(*key, message, principal=f"controller:{proposal.identity.controller}")


@cache
def _failover_disconnect(grace_s: float) -> Disconnect:
    """Returns the disconnect reason for nodes that miss the grace period. Caching saves 140 MiB per million nodes."""
    if not grace_s:
        return Disconnect("not_observed", "the node has not connected to the current leader")
    detail = f"the node did not reconnect within {grace_s:g} s of the leader change"
    return Disconnect("failover_reconnect_timeout", detail)


def _relay_id(link: Link) -> str:
    """Returns the ID of the node's relay, or an empty string for a direct link or a relay's own agent."""
    return link.relay if link.relay != link.node else ""


def _build_link_state(change: ModeChange, coalesced_count: int) -> connectivity_pb2.LinkState:
    now_s, now_ms = time.monotonic(), wall_clock_ms()

    def to_timestamp(at_s: float) -> Timestamp:
        """Converts a monotonic time to a wall-clock timestamp."""
        return timestamp(now_ms - max(0, int((now_s - at_s) * 1000)))

    evidence = change.evidence
    if coalesced_count:
        evidence += f"; {coalesced_count} earlier changes were not recorded because of rate limiting"
    message = connectivity_pb2.LinkState(
        mode=connectivity_pb2.ConnectivityMode.Name(change.mode),
        reason=change.reason,
        evidence=evidence,
        since=to_timestamp(change.at_s),
        backlog_messages=change.backlog,
        last_seen_time=to_timestamp(change.last_seen_s) if change.last_seen_s is not None else None,
    )
    if change.rtt_s is not None:
        message.quality.rtt.FromTimedelta(timedelta(seconds=change.rtt_s))
    if change.interval_s is not None:
        message.sync_interval.FromTimedelta(timedelta(seconds=change.interval_s))
    if change.expected_s is not None:
        message.return_time.FromMilliseconds(now_ms + int((change.expected_s - now_s) * 1000))
    return message


def _age_s(time_: Timestamp) -> float:
    return max(0.0, (wall_clock_ms() - time_.ToMilliseconds()) / 1000)
