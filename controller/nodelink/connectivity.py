"""Records the connectivity mode of this controller's nodes as `link_state` events.

Modes are decided in `controller/fleet/connectivity`. A heartbeat alone writes no event.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator, Container
from datetime import timedelta
from functools import cache
from itertools import islice

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.commands.targets import delivered_domains
from controller.fleet.connectivity.due import connect_s
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE, Mode
from controller.fleet.connectivity.table import ABSENT_MODES, Change, Disconnect
from controller.fleet.facts import exists, home_of, timestamp
from controller.fleet.node_flags import HAS_LINK, may_be
from controller.nodelink.connectivity_history import STORM_NODES, ChangeQueue, PendingChange
from controller.nodelink.link import Link
from controller.nodelink.links import RETIME_FACTOR, Links
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import MAX_SUBMISSION_FACTS, commit
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import LINK_STATE
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.v1 import connectivity_pb2

_log = logging.getLogger(__name__)

#: Time that nodes get to come back after a change of leader, in lease times: one to leave the old stream, two for the
#: retry delay.
RECONNECT_LEASES = 3

#: Least time that nodes get to come back, however short the lease is.
MIN_RECONNECT_S = 10.0

#: Nodes read in one slice after a change of leader. A slice takes some ten milliseconds.
NODES_PER_SLICE = 1_000

_MODES: frozenset[int] = frozenset(Mode)

#: Commits of transitions that may be made at once. So the return of one or two nodes is recorded step by step.
COMMITS_BURST = 10

#: Commits of transitions per second in the long run. In a storm, all nodes that changed share one commit, and a node
#: that went through several modes is recorded only in the last one.
COMMITS_PER_S = 5.0

#: Pause between two sweeps. It is finer than any threshold needs, and costs little CPU time even with a million nodes.
SWEEP_INTERVAL_S = 1.0

#: Pause between two parts of a sweep. It lets calls run, so that a call is delayed by one part at most.
SWEEP_PAUSE_S = 0.01


class ConnectivityRecorder:
    """Records the transitions of nodes while this replica is leader."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        self._table = replica.connectivity
        self._queue = ChangeQueue()
        self._commits = TokenBucket(COMMITS_PER_S, COMMITS_BURST, time.monotonic())
        self._wake = asyncio.Event()
        self._logged_interval_s = links.timing.interval_s

    def link_opened(self, link: Link) -> None:
        """Notes that a node has connected: it got the welcome, and has answered."""
        if link.node not in self._table:
            self._load_node(link.node, link.domain, 0.0)
        now_s = time.monotonic()
        change = self._table.linked(
            link.node,
            link.domain,
            link.backlog_reports,
            now_s,
            link.handshake_rtt_s,
            link.connect_interval_s,
        )
        # The record of a visit, at its end, has its path.
        self._enqueue(change if change or link.connect_interval_s else self._new_path(link, now_s))

    def staged(self, link: Link, reports: int) -> None:
        """Notes that `reports` reports of a node's backlog have arrived."""
        self._enqueue(self._table.arrived(link.node, reports, time.monotonic()))

    def reconciled(self, link: Link) -> None:
        """Notes that a node's whole backlog is applied."""
        self._enqueue(self._table.reconciled(link.node, time.monotonic(), link.handshake_rtt_s))

    def link_closed(self, link: Link) -> None:
        """Notes that a node has disconnected, unless its link ended for a reason on the controller's side."""
        ended = link.end_reason
        if ended is None or not ended.is_transition:
            return
        gone, return_s = Disconnect(ended.reason, ended.evidence), link.return_s()
        if link.has_completed_visit():
            gone = Disconnect(VISIT_COMPLETE, "")
        path = (_relay_of(link), link.run) if link.connect_interval_s else None
        self.unlinked(link.node, gone, return_s, path)

    def unlinked(
        self,
        node: str,
        gone: Disconnect,
        return_s: float | None = None,
        path: tuple[str, str] | None = None,
    ) -> None:
        """Notes that a node has no link. Links that it never answered do not shorten its absence."""
        now_s = time.monotonic()
        measured = self._table.measured(node, now_s)
        if measured is not None and measured.linked:
            stopped = gone.reason == "agent_stopped"
            change = self._table.unlinked(node, gone, now_s, stopped=stopped, return_s=return_s)
            self._enqueue(change, path)

    async def run(self, journal: Journal) -> None:
        """Records transitions until cancelled. Nodes that were linked to an earlier leader get time to come back."""
        self._queue.clear()
        self._table.clear()
        try:
            await self._read_recorded(journal)
            for link in self._links:
                if link.has_answered:
                    self.link_opened(link)
            while True:
                self._follow(self._table.expected())
                for changes in self._table.sweep(time.monotonic()):
                    for change in changes:
                        self._enqueue(change)
                    await asyncio.sleep(SWEEP_PAUSE_S)
                await self._record_until(journal, time.monotonic() + SWEEP_INTERVAL_S)
        finally:
            self._table.clear()

    async def _record_until(self, journal: Journal, end_s: float) -> None:
        while True:
            self._wake.clear()
            now_s = time.monotonic()
            while now_s < end_s and (due := self._queue.take_due(now_s, MAX_SUBMISSION_FACTS)):
                await commit(journal, lambda p, due=due: self._write(p, due))  # type: ignore[misc]
                # This waits for a rate limit, not for an event.
                while not self._commits.take(now_s := time.monotonic()):  # noqa: ASYNC110
                    await asyncio.sleep(self._commits.wait_s(now_s))
            if now_s >= end_s:
                return
            if len(self._queue) >= STORM_NODES:
                # Each search for due changes visits all that wait, so do not search again for each new one.
                await asyncio.sleep(1 / COMMITS_PER_S)
                continue
            turn_s = self._queue.wait_s(now_s)
            wait_s = end_s - now_s if turn_s is None else min(turn_s, end_s - now_s)
            try:
                async with asyncio.timeout(wait_s):
                    await self._wake.wait()
            except TimeoutError:
                continue

    def _enqueue(self, change: Change | None, path: tuple[str, str] | None = None) -> None:
        if change is None:
            return
        self._queue.note(change, path)
        self._wake.set()

    def _new_path(self, link: Link, now_s: float) -> Change | None:
        """Returns a change if only the relay or the agent's run differs from the record, otherwise None."""
        recorded = LINK_STATE.read(self._replica.state, link.domain, f"nodes/{link.node}")
        measured = self._table.measured(link.node, now_s)
        path = _relay_of(link)
        if recorded is None or measured is None:
            return None
        if recorded.relay != path:
            reason = "path_changed"
            detail = f"comes through relay {path}" if path else "comes by itself"
        elif recorded.run != link.run:
            reason, detail = "agent_restarted", "its agent runs anew"
        else:
            return None
        mode = measured.mode
        return Change(
            link.node, mode, mode, reason, detail, now_s, now_s, None, None, measured.backlog
        )

    def _follow(self, nodes: int) -> None:
        """Sets the timing of heartbeats and the thresholds for a number of nodes."""
        self._links.expect(nodes)
        timing = self._links.timing
        self._table.follow(timing)
        if not 1 / RETIME_FACTOR < timing.interval_s / self._logged_interval_s < RETIME_FACTOR:
            self._logged_interval_s = timing.interval_s
            fields = {"nodes": timing.nodes, "interval_s": round(timing.interval_s, 1)}
            _log.info("heartbeat interval changed", extra=fields)

    async def _read_recorded(self, journal: Journal) -> None:
        """Loads the recorded modes of all nodes. They are counted first: their number sets their time to come back.

        Nodes that have connected meanwhile are skipped, because their state is newer than the record.
        """
        expected: set[str] = set()
        async with contextlib.aclosing(self._records(journal, expected)) as records:
            async for subject, _, recorded in records:
                if int(recorded.mode) not in ABSENT_MODES:
                    expected.add(subject.partition("/")[2])
                if len(expected) >= self._links.max_links:
                    break
        self._follow(len(expected))
        timing = self._links.timing
        grace_s = max(MIN_RECONNECT_S, RECONNECT_LEASES * timing.lease_ttl_s, timing.failover_s)
        async for subject, domain, recorded in self._records(journal, self._table):
            self._load(subject, domain, recorded, grace_s)

    async def _records(
        self, journal: Journal, known: Container[str]
    ) -> AsyncGenerator[tuple[str, str, connectivity_pb2.LinkState], None]:
        """Yields subject, domain and link state of nodes: first from the store, then those not `known` from memory."""
        state = self._replica.state
        domains = delivered_domains(state.authority, journal.identity.controller)
        async for page in self._replica.store.links():
            for at in range(0, len(page), NODES_PER_SLICE):
                for domain, subject, raw in page[at : at + NODES_PER_SLICE]:
                    cold = state.table.mark(domain, subject) is not None
                    if raw is not None and cold and domain in domains:
                        stored = event_pb2.Event.FromString(raw).link_state
                        remove_invalid(stored)
                        yield subject, domain, stored
                await asyncio.sleep(0)
        for domain in domains:
            subjects = state.subjects_of(domain, "nodes")
            while batch := list(islice(subjects, NODES_PER_SLICE)):
                scan = StateScan(state)
                for subject in batch:
                    is_known = subject.partition("/")[2] in known
                    if not is_known and may_be(state, domain, subject, HAS_LINK):
                        recorded = LINK_STATE.read(scan, domain, subject)
                        if recorded is not None:
                            yield subject, domain, recorded
                await asyncio.sleep(0)

    def _load_node(self, node: str, domain: str, grace_s: float) -> None:
        """Loads the recorded mode of one node into the table."""
        subject = f"nodes/{node}"
        recorded = LINK_STATE.read(self._replica.state, domain, subject)
        self._load(subject, domain, recorded, grace_s)

    def _load(
        self,
        subject: str,
        domain: str,
        recorded: connectivity_pb2.LinkState | None,
        grace_s: float,
    ) -> None:
        node = subject.partition("/")[2]
        if node in self._table or recorded is None or recorded.mode not in _MODES:
            return
        now_s = time.monotonic()
        grace_s += int(connect_s(recorded.quality.rtt.ToMilliseconds() / 1000))
        seen = recorded.last_seen_time if recorded.HasField("last_seen_time") else recorded.since
        interval_s, expected_s = None, -math.inf
        if recorded.HasField("sync_interval"):
            interval_s = recorded.sync_interval.ToMilliseconds() / 1000
            if recorded.HasField("return_time"):
                due_in_s = (recorded.return_time.ToMilliseconds() - wall_clock_ms()) / 1000
                expected_s = now_s + min(due_in_s, interval_s)
        self._table.restore(
            node,
            domain,
            Mode(recorded.mode),
            now_s - _age_s(seen),
            interval_s,
            now_s + grace_s,
            _not_reconnected(grace_s),
            expected_s,
        )

    def _write(self, proposal: Proposal, due: list[PendingChange]) -> None:
        table = proposal.state.authority
        domains = delivered_domains(table, proposal.identity.controller)
        for change, coalesced, path in due:
            subject = f"nodes/{change.node}"
            home = home_of(proposal, subject)
            if (
                home is None
                or home.domain not in domains
                or not exists(proposal, home.domain, subject)
            ):
                self._table.forget(change.node)
                continue
            key = Key(home.domain, subject, LINK_STATE)
            recorded = key.read(proposal) or connectivity_pb2.LinkState()
            before = (recorded.relay, recorded.run)
            link = self._links.get(change.node)
            relay, run = (_relay_of(link), link.run) if link is not None else path or before
            is_same_mode = recorded.mode == int(change.mode)
            is_visit = is_same_mode and change.mode is Mode.EDGE_CACHED
            if is_same_mode and not is_visit and (relay, run) == before:
                continue
            message = _message(change, 0 if is_visit else coalesced)
            if is_visit:
                message.since.CopyFrom(recorded.since)
            message.previous_mode, message.relay, message.run = recorded.mode, relay, run
            proposal.write(*key, message, principal=f"controller:{proposal.identity.controller}")


@cache
def _not_reconnected(grace_s: float) -> Disconnect:
    """Returns why a recorded node has no link. All nodes share the object: a million would take 140 MiB."""
    detail = f"no link within {grace_s:g} s of the change of leader"
    return Disconnect("not_back_after_change_of_leader", detail)


def _relay_of(link: Link) -> str:
    """Returns the relay that a node comes through, or "". A relay does not come through itself."""
    return link.relay if link.relay != link.node else ""


def _message(change: Change, coalesced: int) -> connectivity_pb2.LinkState:
    now_s, now_ms = time.monotonic(), wall_clock_ms()

    def date(at_s: float) -> Timestamp:
        """Converts a monotonic time of this process."""
        return timestamp(now_ms - max(0, int((now_s - at_s) * 1000)))

    evidence = change.evidence
    if coalesced:
        evidence += f"; {coalesced} changes before it were too quick to be recorded"
    message = connectivity_pb2.LinkState(
        mode=connectivity_pb2.ConnectivityMode.Name(change.mode),
        reason=change.reason,
        evidence=evidence,
        since=date(change.at_s),
        backlog_messages=change.backlog,
        last_seen_time=date(change.last_seen_s) if change.last_seen_s is not None else None,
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
