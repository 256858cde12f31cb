"""Brings content to a controller ahead of its wave, and to nodes ahead of their window (decision 148).

Nothing here is written to the log. If it fails, content is fetched when an update needs it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final

import numpy as np

from controller.features.rollouts.accounts import NODE_STATES
from controller.features.rollouts.engine import Engine
from controller.features.rollouts.nodes import RolloutNodes, Rows
from controller.features.rollouts.progress import UPDATING
from controller.features.rollouts.run import Run
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.facts import exists
from controller.fleet.rollout.attempts import State
from controller.fleet.rollout.demands import (
    Declaration,
    changes_software,
    declaration_of,
    levels_for,
)
from controller.fleet.rollout.laying import Laying
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.fleet.supply.admitted_content import parts_of
from controller.fleet.supply.platforms import payloads_of
from controller.fleet.supply.release_index import ReleaseIndex
from controller.fleet.twin.effective import Level, policies_along, versions_in
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.session_states import SessionState
from controller.readmodel.columns import Interner
from controller.readmodel.snapshot import Snapshot
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events import aspects
from federation.state.applied import Applied
from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.payloads.errors import PayloadError, PayloadUnavailable
from souverix.payloads.transfers import MAX_READERS, Payloads
from souverix.v1 import rollout_pb2

#: Seconds between two passes.
PASS_S: Final = 1.0

#: Nodes whose content is worked out in one pass, for each rollout and domain. Each takes half a millisecond.
NODES_PER_PASS: Final = 100

#: Further nodes are told only while fewer downloads run. The other places are for nodes that are being updated.
MAX_DOWNLOADS: Final = MAX_READERS // 4

#: Seconds until the parent is asked again: if it was not reached, and if a person must upload or make room first.
RETRY_S, SLOW_RETRY_S = 15.0, 120.0

_READY, _DEFERRED = map(NODE_STATES.index, ("ready", "deferred"))
_UNKNOWN: Final = -1

#: Aspects that decide which content a rollout brings: to any node, and to the node that has them.
_OF_ALL: Final = (
    aspects.ARTIFACT, aspects.ARTIFACT_VERDICT, aspects.SUPPLY_POLICY, aspects.POLICY,
)  # fmt: skip
_OF_NODE: Final = (
    aspects.INVENTORY, aspects.NODE_SPEC, aspects.NODE_ATTEMPTS, aspects.DESIRED_STATE,
)  # fmt: skip

#: Resources that have an effect on that until they are deleted.
_DELETABLE: Final = ("artifacts/", "policies/")

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Outlook:
    """What one rollout will bring to the nodes of one domain."""

    nodes: RolloutNodes
    #: Results of `DesiredStates.upcoming`.
    contents: Interner[bytes] = field(default_factory=lambda: Interner(b""))
    #: For each row, its code in `contents`, or `_UNKNOWN`.
    codes: Rows = field(default_factory=lambda: np.empty(0, np.int64))


class ContentAhead:
    """Fetches what rollouts will need, and tells waiting nodes to fetch it. Runs while this replica is leader."""

    def __init__(self, replica: Replica, links: LinkManager, payloads: Payloads) -> None:
        self._replica, self._state = replica, replica.state
        self._links, self._withheld = links.links, links.drift_corrector.withheld
        self._payloads = payloads
        self._engine = Engine(replica.state, replica.config.controller.id)
        #: The rollouts with content. None: they must be looked for again.
        self._outlooks: dict[Run, _Outlook] | None = None
        #: Nodes whose content may be another now, and those of which that is so after their first report.
        self._changed: set[str] = set()
        self._unreported: set[str] = set()
        #: For each payload that is wanted, when to fetch it, in monotonic seconds. None: it has arrived.
        self._due_s: dict[str, float | None] = {}
        #: The nodes that were told of some content.
        self._told: set[str] = set()

    async def run(self, _: Journal) -> None:
        """Runs until cancelled."""
        self._outlooks = None
        fetching: asyncio.Task[None] | None = None
        with self._replica.changes.listen(self.note):
            async with asyncio.TaskGroup() as tasks:
                while True:
                    await asyncio.sleep(PASS_S)
                    try:
                        await self.look_ahead()
                    except Exception:  # noqa: BLE001 rollouts go on without this
                        _log.exception("failed to find upcoming content")
                        await asyncio.sleep(SLOW_RETRY_S)
                    if self._due_s and (fetching is None or fetching.done()):
                        fetching = tasks.create_task(self.fetch_due())

    def note(self, applied: Applied) -> None:
        """Takes note of a commit."""
        deleted = (key.subject.startswith(_DELETABLE) for key in applied.of(aspects.EXISTENCE))
        if self._engine.note(applied) or applied.of(*_OF_ALL) or any(deleted):
            self._outlooks = None
        elif self._outlooks:
            self._changed.update(key.subject for key in applied.of(*_OF_NODE))
            reported = (key.subject for key in applied.of(aspects.ACTUAL_STATE))
            self._changed.update(self._unreported.intersection(reported))

    async def look_ahead(self) -> None:
        """Makes one pass: finds the payloads that are wanted, and tells nodes of those that have arrived."""
        if (outlooks := self._outlooks) is None:
            outlooks = self._outlooks = dict(self._find_outlooks())
            self._unreported.clear()
        changed, self._changed = self._changed, set()
        self._unreported -= changed
        ids = self._replica.nodes.columns.ids
        rows = [row for s in changed if (row := ids.row_of(s.partition("/")[2])) is not None]
        for node in [each for each in self._withheld if self._links.get(each) is None]:
            del self._withheld[node]
        by_node, contents = defaultdict(bytes, self._withheld), set(self._withheld.values())
        for run, outlook in outlooks.items():
            outlook.codes[[row for row in rows if row < len(outlook.codes)]] = _UNKNOWN
            coming, waiting = await self._coming(run, outlook)
            values = outlook.contents.values
            contents.update(values[code] for code in np.unique(outlook.codes[coming]))
            for row, code in zip(waiting.tolist(), outlook.codes[waiting].tolist(), strict=True):
                # Joined messages are merged, so the latest rollout decides about a component.
                by_node[ids.id_of(row)] += values[code]
        self._due_s = {d: self._due_s.get(d, 0.0) for each in contents for d in _digests_in(each)}
        self._tell(by_node)

    def _find_outlooks(self) -> Iterator[tuple[Run, _Outlook]]:
        """Yields the rollouts with content that are neither aborted nor wait for approval, the earliest first."""
        index = ReleaseIndex(self._state)
        for domain in dict.fromkeys(run.domain for run in self._engine.runs()):
            if not any(any(index.all_artifacts(each)) for each in index.path(domain)):
                continue
            reaching = rollouts_reaching(self._state, domain)
            for rollout in reversed(reaching):
                if self._may_bring_content(index, domain, rollout):
                    later = later_than(rollout, reaching)
                    nodes = RolloutNodes(rollout, later, obeys_windows=False)
                    yield Run(domain, rollout.owner, rollout.subject), _Outlook(nodes)

    def _may_bring_content(self, index: ReleaseIndex, domain: str, rollout: Declaration) -> bool:
        spec = rollout.spec
        if spec.undoes:
            undone = declaration_of(self._state, *spec.undoes.split("/", 2)[1:])
            goes_on = exists(self._state, rollout.owner, rollout.subject)
            return goes_on and not rollout.is_aborted and changes_software(undone.spec)
        along = policies_along(self._state, domain) if spec.target.policy else ()
        levels: list[Level] = [
            spec.target,
            *(each.spec for each in along if each.policy == spec.target.policy),
        ]
        named = [(f.component, v) for level in levels for f, v in versions_in(level).items()]
        named += [(n, part.target_version) for n, part in parts_of(spec.action.apply_config, "")]
        return any(any(index.artifacts(domain, version, name)) for name, version in named)

    async def _coming(self, run: Run, outlook: _Outlook) -> tuple[Rows, Rows]:
        """Returns the rows of the nodes that are to get content, and of those that wait only for a window or a slot."""
        state, rollout, none = self._state, outlook.nodes.rollout, np.empty(0, np.int64)
        own, top = run.key_in(run.domain).read(state), run.key_in(run.owner).read(state)
        if own is None or not any(wave.ready or wave.deferred for wave in own.waves):
            return none, none
        snapshot = Snapshot(self._replica.nodes.columns, wall_clock_ms(), {})
        levels = levels_for(state, rollout, run.domain)
        rows, waves, states, _ = outlook.nodes.select(snapshot, {run.domain}, levels)
        added = np.full(len(snapshot.columns) - len(outlook.codes), _UNKNOWN)
        codes = outlook.codes = np.concatenate([outlook.codes, added])
        is_coming = np.isin(states, (_READY, _DEFERRED))
        if len(unknown := rows[is_coming & (codes[rows] == _UNKNOWN)][:NODES_PER_PASS]):
            laying = Laying(state, run.domain, rollout, snapshot.now_ms)
            content_of = partial(self._content_of, laying, DesiredStates(state), run, rollout.spec)
            for row in unknown.tolist():
                codes[row] = outlook.contents.code(content_of(snapshot.columns.ids.id_of(row)))
                await asyncio.sleep(0)
        is_coming &= codes[rows] > 0
        is_active = (
            top is not None
            and (top.target, top.round) == (rollout.target, rollout.order.round)
            and int(top.state) in UPDATING
            and rollout.order.action != rollout_pb2.ROLLOUT_ACTION_PAUSE
        )
        released = top.released_waves if top is not None and is_active else 0
        return rows[is_coming], rows[is_coming & (states == _READY) & (waves < released)]

    def _content_of(
        self,
        laying: Laying,
        desired: DesiredStates,
        run: Run,
        spec: rollout_pb2.RolloutSpec,
        node: str,
    ) -> bytes:
        """Returns what a node would have to fetch if its attempt began now."""
        subject, versions = f"nodes/{node}", {}
        if aspects.ACTUAL_STATE.read(self._state, run.domain, subject) is None:
            self._unreported.add(subject)
        if spec.HasField("action"):
            versions = {n: p.target_version for n, p in parts_of(spec.action.apply_config, "")}
        elif (record := laying.begin(subject, 0)) and record.attempts[
            -1
        ].state == State.UPDATING.value:
            versions = {each.name: each.version for each in record.attempts[-1].wanted}
        return desired.upcoming(run.domain, node, versions)

    async def fetch_due(self) -> None:
        """Fetches the payloads that are due, one after the other: those that nodes need now share the link."""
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

    def _tell(self, by_node: dict[str, bytes]) -> None:
        """Tells some nodes of content that has arrived here, and all whose content does not come any more."""
        places = MAX_DOWNLOADS - self._payloads.downloads
        for node in [*by_node, *self._told.difference(by_node)]:
            link, content = self._links.get(node), by_node.get(node, b"")
            if link is None or link.upcoming is None or link.session.state is not SessionState.LIVE:
                self._told.discard(node)
                continue
            if content and content != link.upcoming:
                if places > 0 and all(self._due_s[each] is None for each in _digests_in(content)):
                    places -= 1
                else:
                    content = b""
            if content != link.upcoming:
                link.upcoming = content
                upcoming = action_pb2.ResolvedConfig.FromString(content)
                link.send(nodelink_pb2.ConnectResponse(upcoming=upcoming))
            (self._told.add if content else self._told.discard)(node)


@lru_cache(256)
def _digests_in(content: bytes) -> tuple[str, ...]:
    parts = action_pb2.ResolvedConfig.FromString(content).components.values()
    return tuple(digest for part in parts for digest in payloads_of(part.release.content))
