"""Prefetches releases to controllers before their wave opens, and to nodes before their maintenance window.

Prefetching writes nothing to the log. If it fails, the release is fetched when an update needs it.
"""

import asyncio
import logging
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

import numpy as np

from controller.features.rollouts.counts import count_nodes
from controller.features.rollouts.engine import affects_assignments
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.rollouts.domain_rollouts import DomainRollout, domain_rollouts_in, parse_record_subject
from controller.fleet.supply.platforms import get_required_payloads
from controller.fleet.supply.release_index import ReleaseIndex
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.session_states import SessionState
from controller.readmodel.columns import Interner
from controller.readmodel.snapshot import Snapshot
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events import aspects
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.payloads.errors import PayloadError, PayloadUnavailable
from souverix.payloads.transfers import MAX_READERS, Payloads

#: The interval between prefetch passes, while there may be something to prefetch.
PASS_S: Final = 1.0

#: Maximum number of nodes to evaluate per pass, rollout and domain. A node takes about half a millisecond.
NODES_PER_PASS: Final = 100

#: Nodes are told to prefetch only while fewer than this many downloads are running. The remaining capacity is reserved
#: for updates.
MAX_DOWNLOADS: Final = MAX_READERS // 4

#: Retry delays. The short delay applies if the parent was unreachable, and the long delay if a user must first upload
#: the payload or free disk space.
RETRY_S, SLOW_RETRY_S = 15.0, 120.0

_UNKNOWN: Final = -1

#: The node aspects that determine which releases a node receives.
_NODE_ASPECTS: Final = (aspects.INVENTORY, aspects.NODE_SPEC, aspects.NODE_ASSIGNMENT, aspects.DESIRED_STATE)

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _PrefetchPlan:
    """The releases that one rollout will deliver to the nodes of one domain."""

    nodes: RolloutNodes
    #: Results of `DesiredStates.serialize_upcoming_releases`.
    contents: Interner[bytes] = field(default_factory=lambda: Interner(b""))
    #: For each row, its code in `contents`, or `_UNKNOWN`.
    codes: Rows = field(default_factory=lambda: np.empty(0, np.int64))
    #: The cached rows of the nodes that will receive a release. Set only while none of these nodes can start before the
    #: next relevant commit.
    cached_rows: Rows | None = None


class ReleasePrefetcher:
    """Fetches the releases that rollouts will need, and tells waiting nodes to fetch them. Runs on the leader."""

    def __init__(self, replica: Replica, links: LinkManager, payloads: Payloads) -> None:
        self._replica, self._state = replica, replica.state
        self._links, self._withheld = links.links, links.desired_state_sender.withheld
        self._payloads = payloads
        #: The prefetch plan of each domain rollout that has waiting nodes. A value of None means that the plan must be
        #: recomputed.
        self._plans: dict[DomainRollout, _PrefetchPlan | None] = {}
        #: The domains whose rollouts must be listed again, because their master-of-record may have changed.
        self._unscanned_domains = set(self._state.authority.records)
        #: The nodes to re-evaluate in the next pass, and the nodes to re-evaluate after their first report.
        self._changed_nodes: set[str] = set()
        self._nodes_without_report: set[str] = set()
        #: When to fetch each required payload, in monotonic seconds, or None if it has been fetched.
        self._due_s: dict[str, float | None] = {}
        self._notified_nodes: set[str] = set()
        self._wake_event = asyncio.Event()
        links.desired_state_sender.on_withheld = self._wake_event.set

    async def run(self, _: Journal) -> None:
        """Runs until cancelled."""
        self._unscanned_domains.update(self._state.authority.records)
        self._plans.clear()
        fetch_task: asyncio.Task[None] | None = None
        with self._replica.changes.listen(self.on_commit):
            async with asyncio.TaskGroup() as tasks:
                while True:
                    while self._is_idle:
                        self._wake_event.clear()
                        await self._wake_event.wait()
                    await asyncio.sleep(until_next_poll_s(PASS_S))
                    try:
                        await self.run_pass()
                    except Exception:  # noqa: BLE001 rollouts continue without prefetching
                        _log.exception("failed to determine which releases to prefetch")
                        await asyncio.sleep(SLOW_RETRY_S)
                    if self._due_s and (fetch_task is None or fetch_task.done()):
                        fetch_task = tasks.create_task(self.fetch_due())

    @property
    def _is_idle(self) -> bool:
        return not (self._plans or self._unscanned_domains or self._withheld or self._due_s or self._notified_nodes)

    @listens_to(
        Topic.AUTHORITY_CHANGES,
        Topic.NON_NODE_KEYS,
        aspects.DOMAIN_ROLLOUT,
        aspects.ACTUAL_STATE,
        aspects.LINK_STATE,
        aspects.LIFECYCLE,
        *_NODE_ASPECTS,
    )
    def on_commit(self, applied: AppliedCommit) -> None:
        """Invalidates the cached results that a commit affects."""
        if applied.authority_changed:
            self._unscanned_domains |= applied.authority_domains
            self._plans = dict.fromkeys(self._plans)
        for key in applied.select_keys(aspects.DOMAIN_ROLLOUT):
            if (domain_rollout := parse_record_subject(key.domain, key.subject)) and self._is_master_of_record(
                domain_rollout.domain
            ):
                self._plans.setdefault(domain_rollout)
        if self._plans or self._unscanned_domains:
            self._wake_event.set()
        if self._plans:
            if any(map(affects_assignments, applied.non_node_keys())):
                self._plans = dict.fromkeys(self._plans)
                self._nodes_without_report.clear()
            self._changed_nodes.update(key.subject for key in applied.select_keys(*_NODE_ASPECTS))
            reporting_subjects = (key.subject for key in applied.select_keys(aspects.ACTUAL_STATE))
            self._changed_nodes.update(self._nodes_without_report.intersection(reporting_subjects))
            if applied.select_keys(aspects.DOMAIN_ROLLOUT, aspects.LINK_STATE, aspects.LIFECYCLE):
                for plan in filter(None, self._plans.values()):
                    plan.cached_rows = None

    async def run_pass(self) -> None:
        """Determines which payloads to prefetch, and notifies nodes of the payloads that are ready to download."""
        await self._scan_domains()
        ids = self._replica.nodes.columns.ids
        changed_nodes, self._changed_nodes = self._changed_nodes, set()
        self._nodes_without_report -= changed_nodes
        rows = [row for subject in changed_nodes if (row := ids.find_row(subject.partition("/")[2])) is not None]
        for node in [node_id for node_id in self._withheld if self._links.get(node_id) is None]:
            del self._withheld[node]
        releases_by_node, contents = defaultdict(bytes, self._withheld), set(self._withheld.values())
        for domain_rollout in list(self._plans):
            if (plan := self._get_plan(domain_rollout)) is None:
                continue
            plan.codes[[row for row in rows if row < len(plan.codes)]] = _UNKNOWN
            if rows or plan.cached_rows is None:
                recipient_rows, waiting_rows = await self._find_recipients(plan)
            else:
                recipient_rows, waiting_rows = plan.cached_rows, np.empty(0, np.int64)
            values = plan.contents.values
            contents.update(values[code] for code in np.unique(plan.codes[recipient_rows]))
            for row, code in zip(waiting_rows.tolist(), plan.codes[waiting_rows].tolist(), strict=True):
                # Concatenating protobuf messages merges them.
                releases_by_node[ids.get_id(row)] += values[code]
        self._due_s = {digest: self._due_s.get(digest, 0.0) for content in contents for digest in _digests_in(content)}
        self._notify(releases_by_node)

    async def _scan_domains(self) -> None:
        """Finds the domain rollouts with waiting nodes in the domains that have not been scanned yet."""
        domains, self._unscanned_domains = self._unscanned_domains, set()
        for domain in filter(self._is_master_of_record, sorted(domains)):
            for domain_rollout in domain_rollouts_in(self._state, domain):
                if self._has_waiting_nodes(domain_rollout):
                    self._plans[domain_rollout] = None
                await asyncio.sleep(0)

    def _has_waiting_nodes(self, domain_rollout: DomainRollout) -> bool:
        record = read_rollout_record(self._state, domain_rollout, domain_rollout.domain)
        return count_nodes(record.waves, "ready", "deferred") > 0

    def _is_master_of_record(self, domain: str) -> bool:
        return self._state.authority.is_master_of_record(self._state.controller, domain)

    def _get_plan(self, domain_rollout: DomainRollout) -> _PrefetchPlan | None:
        """Returns a domain rollout's prefetch plan, or None if there is nothing to prefetch. Drops domain rollouts
        without waiting nodes.
        """
        state, plan = self._state, self._plans[domain_rollout]
        is_waiting = self._is_master_of_record(domain_rollout.domain) and self._has_waiting_nodes(domain_rollout)
        rollout = (plan.nodes.rollout if plan else read_rollout(state, domain_rollout)) if is_waiting else None
        if rollout is None or rollout.job:  # A job installs no releases.
            del self._plans[domain_rollout]
            return None
        plan = self._plans[domain_rollout] = plan or _PrefetchPlan(RolloutNodes(state, rollout))
        index = ReleaseIndex(state)
        has_artifacts = any(any(index.all_artifacts(domain)) for domain in index.path(domain_rollout.domain))
        return plan if has_artifacts else None

    async def _find_recipients(self, plan: _PrefetchPlan) -> tuple[Rows, Rows]:
        """Returns the rows of the nodes that will receive a release, and the subset that is waiting only for a
        maintenance window or a budget slot.
        """
        columns, rollout = self._replica.nodes.columns, plan.nodes.rollout
        selection = plan.nodes.select(Snapshot(columns, wall_clock_ms(), {}), obeys_windows=False)
        new_row_codes = np.full(len(columns) - len(plan.codes), _UNKNOWN)
        codes = plan.codes = np.concatenate([plan.codes, new_row_codes])
        rows, is_recipient = selection.rows, selection.flag_mask("changes")
        if len(unevaluated_rows := rows[is_recipient & (codes[rows] == _UNKNOWN)][:NODES_PER_PASS]):
            assignments, desired = Assignments(self._state, rollout.domain_rollout.domain), DesiredStates(self._state)
            for row in unevaluated_rows.tolist():
                node = assignments.read_node(f"nodes/{columns.ids.get_id(row)}")
                if not node.report.actual.ByteSize():
                    self._nodes_without_report.add(node.subject)
                next_state = node.effective_with(rollout.domain_rollout.name, rollout.target)
                codes[row] = plan.contents.code(
                    desired.serialize_upcoming_releases(node, next_state, _get_next_versions(node, rollout))
                )
                await asyncio.sleep(0)
        is_recipient &= codes[rows] > 0
        may_start = is_reachable(selection.snapshot, rows[is_recipient & selection.flag_mask("may_step")])
        is_active = len(unevaluated_rows) or may_start.any() or self._replica.nodes.freshness().pending
        plan.cached_rows = None if is_active else rows[is_recipient]
        return rows[is_recipient], rows[is_recipient & selection.startable()]

    async def fetch_due(self) -> None:
        """Fetches the payloads that are due. They are fetched sequentially, to leave bandwidth for running updates."""
        for digest in sorted(self._due_s):
            due_s = self._due_s.get(digest)
            if due_s is None or due_s > time.monotonic():
                continue
            try:
                await self._payloads.fetch(digest)
                self._due_s[digest] = None
            except PayloadError as error:  # `souverixctl get payload` reports the error.
                pause_s = RETRY_S if isinstance(error, PayloadUnavailable) else SLOW_RETRY_S
                self._due_s[digest] = time.monotonic() + pause_s

    def _notify(self, releases_by_node: dict[str, bytes]) -> None:
        """Tells nodes which releases to prefetch, up to the download limit. Prefetch cancellations are always sent."""
        capacity = MAX_DOWNLOADS - self._payloads.downloads
        for node in [*releases_by_node, *self._notified_nodes.difference(releases_by_node)]:
            link, content = self._links.get(node), releases_by_node.get(node, b"")
            if link is None or link.upcoming is None or link.session.state is not SessionState.LIVE:
                self._notified_nodes.discard(node)
                continue
            if content and content != link.upcoming:
                if capacity > 0 and all(self._due_s[digest] is None for digest in _digests_in(content)):
                    capacity -= 1
                else:
                    content = b""
            if content != link.upcoming:
                link.upcoming = content
                upcoming_config = action_pb2.ResolvedConfig.FromString(content)
                link.send(nodelink_pb2.ConnectResponse(upcoming=upcoming_config))
            (self._notified_nodes.add if content else self._notified_nodes.discard)(node)


@lru_cache(256)
def _digests_in(content: bytes) -> tuple[str, ...]:
    parts = action_pb2.ResolvedConfig.FromString(content).components.values()
    return tuple(digest for part in parts for digest in get_required_payloads(part.release.content))


def _get_next_versions(node: AssignedNode, rollout: Rollout) -> dict[str, str]:
    """Returns the version of each component that the node's next step would update."""
    return {
        component.name: component.version
        for component in node.find_components_to_update(rollout.domain_rollout.name, rollout.target)
    }
