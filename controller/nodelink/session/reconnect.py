"""Replays the backlog of a reconnecting node. The session stays locked until the replay is complete.

The node waits for a replay slot and sends its backlog, which is staged and verified (see `staging.py`). A valid backlog
is applied. An invalid backlog causes the node to be quarantined.
"""

import asyncio
import contextlib
import logging
import time

from controller.fleet.assignment.restore_review import awaits_first_report, suggests_rollback
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.nodelink.connect_queue import ReconnectStage
from controller.nodelink.incidents import find_open_incident
from controller.nodelink.link import Link
from controller.nodelink.link_manager import BUSY_RETRY_S, LinkManager
from controller.nodelink.replays import ReplayStatus
from controller.nodelink.reports import ReportIntake
from controller.nodelink.session_states import SessionState, SessionTrigger
from controller.nodelink.staging import MAX_BYTES, MAX_REPORTS, BacklogViolation, StagedBacklog, build_backlog_evidence
from controller.replica.journal import Journal
from controller.replica.recovery import POLL_INTERVAL_S
from controller.scheduling.steady_clock import wall_clock_ms
from federation.state.recovery import Action
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import reconnect_pb2

_log = logging.getLogger(__name__)

Response = nodelink_pb2.ConnectResponse

#: Backlogs of up to this many reports need no replay slot. Slots exist to limit memory use, and any live node may have
#: this many reports in flight.
SMALL_BACKLOG = 64

#: Idle timeout during a replay, before adjusting for latency. Other nodes may be waiting for the slot.
STALLED_AFTER_S = 30.0


class Reconnect:
    """Replays a node's backlog over one link. `last_committed` is the sequence number of its last committed report."""

    def __init__(
        self, link_manager: LinkManager, link: Link, last_committed: int, journal: Journal, public_key: bytes
    ) -> None:
        self.link = link
        self.journal = journal
        self.intake = ReportIntake(
            link,
            last_committed,
            link_manager.blobs,
            link_manager.budgets,
            link_manager.gauges.outbox,
            link_manager.report_pacer,
            lambda: link_manager.replica.log_storage,
        )
        self._link_manager = link_manager
        self._public_key = public_key
        self._staged_backlog: StagedBacklog | None = None
        self._result: asyncio.Future[int | BacklogViolation] | None = None
        self._last_seen_s = 0.0
        self._is_resumed = False
        self._remaining_reports = link.backlog_reports
        #: Evidence from a rejected chunk.
        self._evidence: reconnect_pb2.BacklogEvidence | None = None
        self._replay = ReplayStatus(link.node, link.domain, link.backlog_reports, time.monotonic())
        link.save_for_next_link = self.suspend
        link.awaits_first_report = self._awaits_first_report()
        if link.session.state is SessionState.ADMITTED:
            link_manager.replays.add(self._replay)

    async def run(self) -> None:
        """Replays the node's backlog, if it has one, then waits until cancelled."""
        while self.link.session.state is SessionState.ADMITTED:
            is_small = self._remaining_reports <= SMALL_BACKLOG
            async with contextlib.nullcontext() if is_small else self._link_manager.replay_slots:
                await self._replay_backlog()
        if self.link.session.state is SessionState.LIVE:
            await self._resolve_incident()
        await asyncio.Event().wait()

    def stage_chunk(self, chunk: nodelink_pb2.ReplayChunk) -> None:
        """Verifies and stages one chunk of the backlog."""
        staging, result = self._staged_backlog, self._result
        if staging is None or result is None or result.done():
            return
        self._last_seen_s = time.monotonic()
        if chunk.number == 1 and self._is_resumed:
            # The agent no longer has the reports that were staged before the link broke, and has restarted the replay.
            # None of the staged reports were applied.
            staging = self._staged_backlog = StagedBacklog(staging.node, staging.source, staging.first)
        self._is_resumed = False
        progress = staging.progress
        try:
            if staging.add_chunk(chunk):
                self._transition(SessionTrigger.CHUNK_STAGED)
                self._record_progress(staging)
            if chunk.signature:
                staging.verify_final_signature(chunk, self.link.session.token, self._is_signed)
                result.set_result(chunk.remaining_reports)
        except BacklogViolation as violation:
            self._evidence = build_backlog_evidence(progress, chunk, self._public_key, self.link.agent_instance_id)
            result.set_result(violation)

    async def commit_reports(self) -> None:
        """Commits the node's reports until cancelled. Raises the errors of `ReportIntake.run`."""
        replica, link = self._link_manager.replica, self.link
        while replica.recovery.forbids(Action.RECONCILE) and suggests_rollback(  # noqa: ASYNC110
            replica.state, self.journal.identity, link.domain, f"nodes/{link.node}", link.source
        ):
            await asyncio.sleep(POLL_INTERVAL_S)
        await self.intake.run(self.journal, self._on_reports_committed)

    def _on_reports_committed(self, report_count: int) -> None:
        self._link_manager.replica.connectivity.record_committed_reports(self.link.node, report_count, time.monotonic())
        if self._replay.ended_s is None:
            self._replay.applied += report_count
        if self.link.awaits_first_report and not self._awaits_first_report():
            self.link.awaits_first_report = False
            self._link_manager.dispatcher.link_opened(self.link)
            self._link_manager.desired_state_sender.link_opened(self.link)

    def _awaits_first_report(self) -> bool:
        state, link = self._link_manager.replica.state, self.link
        return awaits_first_report(state, self.journal.identity, link.domain, f"nodes/{link.node}", link.source)

    def close(self) -> None:
        """Suspends the replay, and breaks the reference cycle with the link. Safe to call more than once."""
        self.suspend()
        self.link.save_for_next_link = lambda: None

    def suspend(self) -> None:
        """Saves the staged reports so that the node's next link can resume. Safe to call more than once."""
        if self._staged_backlog is not None:
            self._link_manager.suspended_replays.suspend(self._staged_backlog, time.monotonic())
            self._staged_backlog = None
        self._link_manager.replays.set_state(self._replay, SessionState.ENDED, time.monotonic())

    async def _replay_backlog(self) -> None:
        """Receives, verifies and applies one round of the node's buffered reports."""
        link, link_manager = self.link, self._link_manager
        self._last_seen_s = time.monotonic()
        staged_backlog = link_manager.suspended_replays.resume(
            link.node, link.source, self.intake.last_sequence + 1, self._last_seen_s
        )
        self._staged_backlog = staged_backlog
        self._is_resumed = staged_backlog.next_chunk > 1
        self._result = asyncio.get_running_loop().create_future()
        link_manager.replica.connectivity.record_replay_start(link.node, self._last_seen_s)
        if self._replay.slot_granted_s is None:
            self._replay.slot_granted_s = self._last_seen_s
            self._replay.resumed = len(staged_backlog.reports)
        self._record_progress(staged_backlog)
        self._transition(SessionTrigger.SLOT_GRANTED)
        turn = nodelink_pb2.ReplayTurn(
            first_sequence=staged_backlog.first,
            staged_sequence=staged_backlog.last,
            staged_hash=staged_backlog.head,
            next_chunk=staged_backlog.next_chunk,
            max_reports=MAX_REPORTS,
            max_bytes=MAX_BYTES,
        )
        link.send(Response(replay_turn=turn))
        result = await self._wait_for_result(self._result)
        if isinstance(result, BacklogViolation):
            await self._isolate(result)
        elif result is not None:
            self._transition(SessionTrigger.END_VERIFIED)
            self._staged_backlog = None
            self._remaining_reports = result
            async with link_manager.connect_queue.slots.acquire(ReconnectStage.REPLAY):
                await self.intake.replay(staged_backlog.reports)
            if result:
                self._transition(SessionTrigger.MORE_BACKLOG)
            else:
                self._unlock()

    async def _wait_for_result(self, result: asyncio.Future[int | BacklogViolation]) -> int | BacklogViolation | None:
        """Waits for the end of the replay.

        Returns:
            The number of reports still buffered on the node, the violation if verification failed, or None on timeout.
        """
        flow = self.link.flow
        while not result.done():
            limit_s = flow.silence_limit_s(STALLED_AFTER_S)
            remaining_s = max(self._last_seen_s, flow.last_progress_s) + limit_s - time.monotonic()
            if remaining_s <= 0:
                message = f"backlog replay stalled: no data received for {limit_s:.0f} s"
                reason = nodelink_pb2.LINK_END_UNSPECIFIED
                self.link.close(reason, "replay_stalled", message, retry_after_s=BUSY_RETRY_S)
                return None
            await asyncio.wait({result}, timeout=remaining_s)
        return result.result()

    def _unlock(self) -> None:
        """Marks the session as live after the replay, and resumes commands, attestation and drift correction."""
        link, link_manager = self.link, self._link_manager
        self._replay.drift_objects = self._count_drifted_objects()
        self._transition(SessionTrigger.BACKLOG_APPLIED)
        link_manager.connectivity.record_replay_complete(link)
        link.send(Response(lock_released=nodelink_pb2.LockReleased()))
        link_manager.dispatcher.link_opened(link)
        link_manager.attestation.link_opened(link)
        link_manager.desired_state_sender.link_opened(link)
        log_fields = {"node": link.node, "reports": self._replay.applied}
        _log.info("node reconnected", extra=log_fields)

    async def _isolate(self, violation: BacklogViolation) -> None:
        """Quarantines the node because its backlog failed verification."""
        link = self.link
        self._staged_backlog = None
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED,
            evidence=violation.evidence,
            source=link.peer,
            reason=violation.reason,
            relay=link.relay,
            certificate=link.certificate_owner.fingerprint if link.certificate_owner is not None else "",
            backlog=self._evidence,
        )
        # Shield the write, because the rejection must be recorded even if the agent disconnects now.
        reject = self._link_manager.incidents.reject_backlog
        await asyncio.shield(self._link_manager.spawn(reject(self.journal, link.domain, link.node, incident)))
        self._replay.reason = violation.reason
        self._transition(SessionTrigger.VIOLATION)
        isolation_notice = nodelink_pb2.Isolated(reason=violation.reason, message=violation.evidence)
        link.send(Response(isolated=isolation_notice))
        self._link_manager.dispatcher.link_opened(link)
        self._link_manager.attestation.link_opened(link)
        _log.warning("node backlog rejected", extra={"node": link.node, "cause": str(violation)})

    async def _resolve_incident(self) -> None:
        """Resolves the node's open incident, if any, after a successful reconnect."""
        link = self.link
        if find_open_incident(self._link_manager.replica.state, link.domain, link.node) is not None:
            await self._link_manager.incidents.resolve(self.journal, link.domain, link.node)

    def _count_drifted_objects(self) -> int | None:
        """Returns the number of drifted objects on the node, or None if its drift is unknown."""
        state = self._link_manager.replica.state
        location = find_node(state, f"nodes/{self.link.node}")
        if location is None:
            return None
        drift = DriftAnalyzer(state, wall_clock_ms()).compute_drift(location)
        return len(drift.objects) if not drift.unknown else None

    def _is_signed(self, message: bytes, signature: bytes) -> bool:
        return self._link_manager.verifier.verify(self._public_key, message, signature)

    def _transition(self, trigger: SessionTrigger) -> None:
        if self.link.session.transition(trigger):
            self._link_manager.replays.set_state(self._replay, self.link.session.state, time.monotonic())

    def _record_progress(self, staged_backlog: StagedBacklog) -> None:
        self._replay.staged = self._replay.applied + len(staged_backlog.reports)
        self._link_manager.connectivity.record_replay_progress(self.link, self._replay.staged)
