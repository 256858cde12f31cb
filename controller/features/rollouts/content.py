"""Prefetches releases: to a controller ahead of its wave, and to nodes ahead of their window (decision 148).

Nothing here is written to the log. If prefetching fails, a release is fetched when an update needs it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

import numpy as np

from controller.features.rollouts.counts import total
from controller.features.rollouts.engine import affects_assignments
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import Rollout, record_of, rollout_of
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.rollouts.runs import Run, run_of, runs_in
from controller.fleet.supply.platforms import required_payloads
from controller.fleet.supply.release_index import ReleaseIndex
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.session_states import SessionState
from controller.readmodel.columns import Interner
from controller.readmodel.snapshot import Snapshot
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events import aspects
from federation.state.applied import AppliedCommit
from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.payloads.errors import PayloadError, PayloadUnavailable
from souverix.payloads.transfers import MAX_READERS, Payloads

#: The interval between two passes.
PASS_S: Final = 1.0

#: Nodes whose releases are computed in one pass, per rollout and domain. Each takes half a millisecond.
NODES_PER_PASS: Final = 100

#: More nodes are notified only while fewer downloads are running. The remaining capacity is for updates.
MAX_DOWNLOADS: Final = MAX_READERS // 4

#: The retry delay if the parent was unreachable, and if a user must upload the payload or free space first.
RETRY_S, SLOW_RETRY_S = 15.0, 120.0

_UNKNOWN: Final = -1

#: The aspects of a node that decide which releases it gets.
_NODE_ASPECTS: Final = (
    aspects.INVENTORY,
    aspects.NODE_SPEC,
    aspects.NODE_ASSIGNMENT,
    aspects.DESIRED_STATE,
)

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Outlook:
    """The releases that one rollout will bring to the nodes of one domain."""

    nodes: RolloutNodes
    #: Results of `DesiredStates.upcoming`.
    contents: Interner[bytes] = field(default_factory=lambda: Interner(b""))
    #: For each row, its code in `contents`, or `_UNKNOWN`.
    codes: Rows = field(default_factory=lambda: np.empty(0, np.int64))
    #: The rows that will get a release, as long as none can start before the next relevant commit.
    dormant: Rows | None = None


class ContentAhead:
    """Fetches the releases that rollouts will need, and tells waiting nodes to fetch them. Runs on the leader."""

    def __init__(self, replica: Replica, links: LinkManager, payloads: Payloads) -> None:
        self._replica, self._state = replica, replica.state
        self._links, self._withheld = links.links, links.drift_corrector.withheld
        self._payloads = payloads
        #: The runs with waiting nodes. None: the outlook must be computed again.
        self._outlooks: dict[Run, _Outlook | None] = {}
        self._has_scanned = False
        #: The nodes whose releases may have changed, and those for which that will be true after their first report.
        self._changed: set[str] = set()
        self._unreported: set[str] = set()
        #: When to fetch each wanted payload, in monotonic seconds. None: it has arrived.
        self._due_s: dict[str, float | None] = {}
        self._notified: set[str] = set()

    async def run(self, _: Journal) -> None:
        """Runs until cancelled."""
        self._has_scanned = False
        fetching: asyncio.Task[None] | None = None
        with self._replica.changes.listen(self.note):
            async with asyncio.TaskGroup() as tasks:
                while True:
                    await asyncio.sleep(PASS_S)
                    try:
                        await self.look_ahead()
                    except Exception:  # noqa: BLE001 rollouts continue without prefetching
                        _log.exception("failed to find upcoming content")
                        await asyncio.sleep(SLOW_RETRY_S)
                    if self._due_s and (fetching is None or fetching.done()):
                        fetching = tasks.create_task(self.fetch_due())

    def note(self, applied: AppliedCommit) -> None:
        """Invalidates what a commit has changed."""
        if applied.authority_changed:
            self._has_scanned = False
        for key in applied.of(aspects.ROLLOUT_RUN):
            if (run := run_of(key.domain, key.subject)) and self._decides(run.domain):
                self._outlooks.setdefault(run)
        if self._outlooks:
            if any(map(affects_assignments, applied.except_nodes())):
                self._outlooks = dict.fromkeys(self._outlooks)
                self._unreported.clear()
            self._changed.update(key.subject for key in applied.of(*_NODE_ASPECTS))
            reported = (key.subject for key in applied.of(aspects.ACTUAL_STATE))
            self._changed.update(self._unreported.intersection(reported))
            if applied.of(aspects.ROLLOUT_RUN, aspects.LINK_STATE, aspects.LIFECYCLE):
                for outlook in filter(None, self._outlooks.values()):
                    outlook.dormant = None

    async def look_ahead(self) -> None:
        """Makes one pass: finds the wanted payloads, and notifies nodes of those that have arrived."""
        state, ids = self._state, self._replica.nodes.columns.ids
        if not self._has_scanned:
            domains = filter(self._decides, state.authority.records)
            self._outlooks = dict.fromkeys(run for each in domains for run in runs_in(state, each))
            self._has_scanned = True
        changed, self._changed = self._changed, set()
        self._unreported -= changed
        rows = [row for s in changed if (row := ids.row_of(s.partition("/")[2])) is not None]
        for node in [each for each in self._withheld if self._links.get(each) is None]:
            del self._withheld[node]
        by_node, contents = defaultdict(bytes, self._withheld), set(self._withheld.values())
        for run in list(self._outlooks):
            if (outlook := self._outlook_of(run)) is None:
                continue
            outlook.codes[[row for row in rows if row < len(outlook.codes)]] = _UNKNOWN
            if rows or outlook.dormant is None:
                coming, waiting = await self._coming(outlook)
            else:
                coming, waiting = outlook.dormant, np.empty(0, np.int64)
            values = outlook.contents.values
            contents.update(values[code] for code in np.unique(outlook.codes[coming]))
            for row, code in zip(waiting.tolist(), outlook.codes[waiting].tolist(), strict=True):
                by_node[ids.id_of(row)] += values[code]  # Concatenated messages merge.
        self._due_s = {d: self._due_s.get(d, 0.0) for each in contents for d in _digests_in(each)}
        self._notify(by_node)

    def _decides(self, domain: str) -> bool:
        return self._state.authority.is_decided_by(self._state.controller, domain)

    def _outlook_of(self, run: Run) -> _Outlook | None:
        """Returns the outlook of a run, or None if there is nothing to prefetch. Forgets runs without waiting nodes."""
        state, outlook = self._state, self._outlooks[run]
        is_waiting = total(record_of(state, run, run.domain).waves, "ready", "deferred")
        rollout = (
            (outlook.nodes.rollout if outlook else rollout_of(state, run)) if is_waiting else None
        )
        job = rollout.job if rollout else None
        if rollout is None or (job and (rollout.is_aborted or job.has_expired(wall_clock_ms()))):
            del self._outlooks[run]
            return None
        outlook = self._outlooks[run] = outlook or _Outlook(RolloutNodes(state, rollout))
        index = ReleaseIndex(state)
        has_artifacts = any(any(index.all_artifacts(each)) for each in index.path(run.domain))
        return outlook if has_artifacts and not (job and rollout.unapproved) else None

    async def _coming(self, outlook: _Outlook) -> tuple[Rows, Rows]:
        """Returns the rows of the nodes that will get a release, and of those that wait only for a window or a slot."""
        columns, rollout = self._replica.nodes.columns, outlook.nodes.rollout
        selection = outlook.nodes.select(
            Snapshot(columns, wall_clock_ms(), {}), obeys_windows=False
        )
        added = np.full(len(columns) - len(outlook.codes), _UNKNOWN)
        codes = outlook.codes = np.concatenate([outlook.codes, added])
        rows, is_coming = selection.rows, selection.flag("changes")
        if len(unknown := rows[is_coming & (codes[rows] == _UNKNOWN)][:NODES_PER_PASS]):
            assignments, desired = (
                Assignments(self._state, rollout.run.domain),
                DesiredStates(self._state),
            )
            for row in unknown.tolist():
                node = assignments.of(f"nodes/{(node_id := columns.ids.id_of(row))}")
                if not node.report.actual.ByteSize():
                    self._unreported.add(node.subject)
                codes[row] = outlook.contents.code(
                    desired.upcoming(node.domain, node_id, _versions_for(node, rollout))
                )
                await asyncio.sleep(0)
        is_coming &= codes[rows] > 0
        may_start = is_reachable(selection.snapshot, rows[is_coming & selection.flag("may_step")])
        is_active = len(unknown) or may_start.any() or self._replica.nodes.freshness().pending
        outlook.dormant = None if is_active else rows[is_coming]
        return rows[is_coming], rows[is_coming & selection.startable()]

    async def fetch_due(self) -> None:
        """Fetches the payloads that are due one at a time, because updates in progress share the link."""
        for digest in sorted(self._due_s):
            due_s = self._due_s.get(digest)
            if due_s is None or due_s > time.monotonic():
                continue
            try:
                await self._payloads.fetch(digest)
                self._due_s[digest] = None
            except PayloadError as error:  # `get payload` shows it.
                pause_s = RETRY_S if isinstance(error, PayloadUnavailable) else SLOW_RETRY_S
                self._due_s[digest] = time.monotonic() + pause_s

    def _notify(self, by_node: dict[str, bytes]) -> None:
        """Notifies some nodes of releases that have arrived, and all nodes whose release was withdrawn."""
        capacity = MAX_DOWNLOADS - self._payloads.downloads
        for node in [*by_node, *self._notified.difference(by_node)]:
            link, content = self._links.get(node), by_node.get(node, b"")
            if link is None or link.upcoming is None or link.session.state is not SessionState.LIVE:
                self._notified.discard(node)
                continue
            if content and content != link.upcoming:
                if capacity > 0 and all(self._due_s[each] is None for each in _digests_in(content)):
                    capacity -= 1
                else:
                    content = b""
            if content != link.upcoming:
                link.upcoming = content
                upcoming = action_pb2.ResolvedConfig.FromString(content)
                link.send(nodelink_pb2.ConnectResponse(upcoming=upcoming))
            (self._notified.add if content else self._notified.discard)(node)


@lru_cache(256)
def _digests_in(content: bytes) -> tuple[str, ...]:
    parts = action_pb2.ResolvedConfig.FromString(content).components.values()
    return tuple(digest for part in parts for digest in required_payloads(part.release.content))


def _versions_for(node: AssignedNode, rollout: Rollout) -> dict[str, str]:
    """Returns the version of each component that the node's next step would update."""
    if rollout.job:
        return {
            name: each.target_version
            for name, each in rollout.job.spec.action.apply_config.components.items()
        }
    return {each.name: each.version for each in node.changes(rollout.run.name, rollout.target)}
