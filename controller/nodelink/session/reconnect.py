"""Brings one node back after an absence. Until this is done, the session is locked.

The node waits for its turn and sends its backlog, which is staged and verified. Then the backlog is applied, or the
node is isolated. The checks of a backlog are in `staging.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.nodelink.admission import Stage
from controller.nodelink.incidents import open_incident
from controller.nodelink.link import Link
from controller.nodelink.link_manager import BUSY_RETRY_S, LinkManager
from controller.nodelink.replays import Replay
from controller.nodelink.reports import ReportIntake
from controller.nodelink.session_states import SessionState, Step
from controller.nodelink.staging import MAX_BYTES, MAX_REPORTS, Staging, Violation, evidence_of
from controller.replica.journal import Journal
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import reconnect_pb2

_log = logging.getLogger(__name__)

Response = nodelink_pb2.ConnectResponse

#: Most reports of a backlog that needs no replay slot. Slots bound memory, and a live node may have this many in
#: flight.
SMALL_BACKLOG = 64

#: How long a node may be silent during its turn, on a fast path. Other nodes may wait for its slot.
STALLED_AFTER_S = 30.0


class Reconnect:
    """The return of one node over one link. `highest` is the number of its last report that is durable here."""

    def __init__(
        self,
        link_manager: LinkManager,
        link: Link,
        highest: int,
        journal: Journal,
        public_key: bytes,
    ) -> None:
        self.link = link
        self.journal = journal
        self.intake = ReportIntake(
            link,
            highest,
            link_manager.blobs,
            link_manager.budgets,
            link_manager.report_pacer,
            self._durable,
            lambda: link_manager.replica.log_storage,
        )
        self._link_manager = link_manager
        self._public_key = public_key
        self._staging: Staging | None = None
        self._result: asyncio.Future[int | Violation] | None = None
        self._heard_s = 0.0
        self._is_resumed = False
        self._remaining = link.backlog_reports
        #: Evidence from a refused chunk.
        self._evidence: reconnect_pb2.BacklogEvidence | None = None
        self._replay = Replay(link.node, link.domain, link.backlog_reports, time.monotonic())
        link.hand_over = self.lost
        if link.session.state is SessionState.ADMITTED:
            link_manager.replays.add(self._replay)

    async def run(self) -> None:
        """Replays the node's backlog if the session is locked, then waits until cancelled."""
        while self.link.session.state is SessionState.ADMITTED:
            is_small = self._remaining <= SMALL_BACKLOG
            async with contextlib.nullcontext() if is_small else self._link_manager.replay_slots:
                await self._replay_backlog()
        if self.link.session.state is SessionState.LIVE:
            await self._resolve()
        await asyncio.Event().wait()

    def take(self, chunk: nodelink_pb2.ReplayChunk) -> None:
        """Stages a chunk of the backlog and checks it."""
        staging, result = self._staging, self._result
        if staging is None or result is None or result.done():
            return
        self._heard_s = time.monotonic()
        if chunk.number == 1 and self._is_resumed:
            # The agent no longer has the reports that were staged before the link broke, so it starts again. None of
            # them was applied.
            staging = self._staging = Staging(staging.node, staging.source, staging.first)
        self._is_resumed = False
        before = staging.staged
        try:
            if staging.take(chunk):
                self._move(Step.CHUNK_STAGED)
                self._note_staged(staging)
            if chunk.signature:
                staging.check_end(chunk, self.link.session.token, self._is_signed)
                result.set_result(chunk.remaining_reports)
        except Violation as violation:
            self._evidence = evidence_of(before, chunk, self._public_key, self.link.run)
            result.set_result(violation)

    def _durable(self, reports: int) -> None:
        self._link_manager.replica.connectivity.durable(self.link.node, reports, time.monotonic())
        if self._replay.ended_s is None:
            self._replay.applied += reports

    def lost(self) -> None:
        """Keeps the staged reports for the node's next link. May be called more than once."""
        if self._staging is not None:
            self._link_manager.suspended_replays.suspend(self._staging, time.monotonic())
            self._staging = None
        self._link_manager.replays.move(self._replay, SessionState.ENDED, time.monotonic())

    async def _replay_backlog(self) -> None:
        link, link_manager = self.link, self._link_manager
        self._heard_s = time.monotonic()
        staging = link_manager.suspended_replays.resume(
            link.node, link.source, self.intake.highest + 1, self._heard_s
        )
        self._staging = staging
        self._is_resumed = staging.next_chunk > 1
        self._result = asyncio.get_running_loop().create_future()
        link_manager.replica.connectivity.replay_started(link.node, self._heard_s)
        if self._replay.turn_s is None:
            self._replay.turn_s = self._heard_s
            self._replay.resumed = len(staging.reports)
        self._note_staged(staging)
        self._move(Step.SLOT_GRANTED)
        turn = nodelink_pb2.ReplayTurn(
            first_sequence=staging.first,
            staged_sequence=staging.last,
            staged_hash=staging.head,
            next_chunk=staging.next_chunk,
            max_reports=MAX_REPORTS,
            max_bytes=MAX_BYTES,
        )
        link.send(Response(replay_turn=turn))
        result = await self._wait_for_result(self._result)
        if isinstance(result, Violation):
            await self._isolate(result)
        elif result is not None:
            self._move(Step.END_VERIFIED)
            self._staging = None
            self._remaining = result
            async with link_manager.admission.places.take(Stage.REPLAY):
                await self.intake.replay(staging.reports)
            if result:
                self._move(Step.MORE_BACKLOG)
            else:
                self._release()

    async def _wait_for_result(
        self, result: asyncio.Future[int | Violation]
    ) -> int | Violation | None:
        """Returns how many reports remain at the node after the replay, or a violation. None: the node was silent."""
        flow = self.link.flow
        while not result.done():
            limit_s = flow.silence_limit_s(STALLED_AFTER_S)
            left_s = max(self._heard_s, flow.moved_s) + limit_s - time.monotonic()
            if left_s <= 0:
                message = f"nothing of the backlog came for {limit_s:.0f} s"
                reason = nodelink_pb2.LINK_END_UNSPECIFIED
                self.link.end(reason, "replay_stalled", message, retry_after_s=BUSY_RETRY_S)
                return None
            await asyncio.wait({result}, timeout=left_s)
        return result.result()

    def _release(self) -> None:
        """Unlocks the session."""
        link, link_manager = self.link, self._link_manager
        self._replay.drift_objects = self._drift_objects()
        self._move(Step.IN_EFFECT)
        link_manager.connectivity.reconciled(link)
        link.send(Response(lock_released=nodelink_pb2.LockReleased()))
        link_manager.dispatcher.link_opened(link)
        link_manager.attestation.link_opened(link)
        link_manager.drift_corrector.link_opened(link)
        fields = {"node": link.node, "reports": self._replay.applied}
        _log.info("node reconnected", extra=fields)

    async def _isolate(self, violation: Violation) -> None:
        link = self.link
        self._staging = None
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED,
            evidence=violation.evidence,
            source=link.peer,
            reason=violation.reason,
            relay=link.relay,
            certificate=link.certificate_owner.fingerprint
            if link.certificate_owner is not None
            else "",
            backlog=self._evidence,
        )
        # Shielded, because the agent may disconnect now: the refused backlog must be recorded anyway.
        refuse = self._link_manager.incidents.refuse_backlog
        await asyncio.shield(
            self._link_manager.spawn(refuse(self.journal, link.domain, link.node, incident))
        )
        self._replay.reason = violation.reason
        self._move(Step.VIOLATION)
        isolated = nodelink_pb2.Isolated(reason=violation.reason, message=violation.evidence)
        link.send(Response(isolated=isolated))
        self._link_manager.dispatcher.link_opened(link)
        self._link_manager.attestation.link_opened(link)
        _log.warning("node backlog rejected", extra={"node": link.node, "cause": str(violation)})

    async def _resolve(self) -> None:
        """Resolves the node's open incident, if any, because the node returned correctly."""
        link = self.link
        if open_incident(self._link_manager.replica.state, link.domain, link.node) is not None:
            await self._link_manager.incidents.resolve(self.journal, link.domain, link.node)

    def _drift_objects(self) -> int | None:
        """Returns how many objects drift once all reports are applied, or None if that is unknown."""
        state = self._link_manager.replica.state
        at = find_node(state, f"nodes/{self.link.node}")
        if at is None:
            return None
        drift = DriftAnalyzer(state, wall_clock_ms()).drift_of(at)
        return len(drift.objects) if not drift.unknown else None

    def _is_signed(self, message: bytes, signature: bytes) -> bool:
        return self._link_manager.verifier.verify(self._public_key, message, signature)

    def _move(self, step: Step) -> None:
        if self.link.session.move(step):
            self._link_manager.replays.move(self._replay, self.link.session.state, time.monotonic())

    def _note_staged(self, staging: Staging) -> None:
        self._replay.staged = self._replay.applied + len(staging.reports)
        self._link_manager.connectivity.staged(self.link, self._replay.staged)
