"""Accepts the sync sessions of child controllers (SyncService)."""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import grpc

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import get_current_client
from controller.errors.exceptions import JournalClosed
from controller.replica.children import get_child_controllers, is_child_controller
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.downstream import DownstreamBatcher
from controller.sync.driver import GOODBYE_TIMEOUT_S, SessionDriver
from controller.sync.links import Links
from federation.sync.grants import GrantRejected
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole, SyncSessionSettings
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.tasks import spawn
from souverix.trust.identity import Kind

#: Maximum number of children that can send a backlog concurrently, since verifying one saturates a CPU core. Other
#: children are told to retry later.
MAX_REPLAYS = 4

#: Smaller backlogs are exempt from the limit, because they finish before the next heartbeat.
MIN_REPLAY_EVENTS = 10_000

#: Range of the random retry delay for rejected children. The jitter prevents a thundering herd.
RETRY_AFTER_MS = (2_000, 10_000)

#: Maximum number of open sessions. It lets 1,000 children reconnect while their previous sessions are still open.
#: Additional children are told to retry later.
MAX_SESSIONS = 2048


class ReplayLimiter:
    """Limits how many children can send a backlog concurrently.

    Each session has its own instance. A child's new session inherits the slot of its previous session, so closing the
    previous session does not release the slot.
    """

    def __init__(self, active_replays: dict[str, ReplayLimiter]) -> None:
        self._replaying = active_replays

    def try_admit(self, controller: str, backlog_events: int) -> int | None:
        """Tries to acquire a slot. Returns None if the child can proceed, or else a retry delay in milliseconds."""
        if backlog_events < MIN_REPLAY_EVENTS:
            return None
        if controller not in self._replaying and len(self._replaying) >= MAX_REPLAYS:
            return random.randint(*RETRY_AFTER_MS)  # noqa: S311 jitter
        self._replaying[controller] = self
        return None

    def release(self, controller: str) -> None:
        """Releases the child's slot when its backlog is complete or this session closes."""
        if self._replaying.get(controller) is self:
            del self._replaying[controller]


class SyncService(sync_pb2_grpc.SyncServiceServicer):
    """The server side of sync."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        self._replaying: dict[str, ReplayLimiter] = {}
        self._drivers: set[SessionDriver] = set()

    async def Connect(  # noqa: N802 gRPC method name
        self, request_iterator: AsyncIterator[sync_pb2.ConnectRequest], context: Any
    ) -> AsyncIterator[sync_pb2.ConnectResponse]:
        """Runs one session with a child."""
        try:
            journal = self._replica.journal()
        except JournalClosed as error:
            goodbye = _build_goodbye(sync_pb2.GOODBYE_REASON_NOT_LEADER, str(error))
            goodbye.frame.goodbye.leader_address = await self._replica.leader_hint.address()
            yield goodbye
            return
        if len(self._drivers) >= MAX_SESSIONS:
            yield _build_goodbye(
                sync_pb2.GOODBYE_REASON_BUSY,
                f"too many open sync sessions (limit {MAX_SESSIONS})",
                random.randint(*RETRY_AFTER_MS),  # noqa: S311 jitter
            )
            return
        replay_limit = ReplayLimiter(self._replaying)
        config = self._replica.config
        peers = self._get_allowed_peers()
        downstream = DownstreamBatcher(config, peers)
        session = downstream.session = SyncSession(
            self._replica.state,
            SyncSessionSettings(
                controller=config.controller.id,
                replica=config.controller.replica,
                domain=config.controller.domain,
                incarnation=self._replica.incarnation,
                log_kind=config.log.kind,
                lease_ttl_s=self._replica.lease_ttl_s,
                stores_blobs=True,
                is_stalled=lambda: self._replica.is_stalled,
                peer_role=PeerRole.CHILD,
                peers=peers,
                replay_limit=replay_limit,
                get_batch_size=downstream.batch_events,
                should_defer=downstream.should_defer if downstream.may_defer else None,
                get_budget=self._links.budgets.for_child,
                get_peer_path=self._links.peer_path,
            ),
            self._links.verifier.get,
        )
        client = get_current_client()
        driver = SessionDriver(
            self._replica, journal, session, self._links, context.peer(), client.fingerprint if client else ""
        )
        driver.downstream = downstream
        self._drivers.add(driver)
        self._links.on_session_opened(driver, PeerRole.CHILD)
        frames = (request.frame async for request in request_iterator)
        session_task = spawn(self._run(driver, frames, replay_limit), on_failure=driver.abort)
        loop, call = asyncio.get_running_loop(), asyncio.current_task()

        def on_call_done(_: Any) -> None:
            # If the RPC fails during a send, this generator stays suspended at `yield` and its cleanup never runs.
            session_task.cancel()

        def on_session_end(_: asyncio.Task[None]) -> None:
            # Otherwise, a peer that has stopped reading would keep the RPC open indefinitely.
            if call is not None:
                loop.call_later(driver.compute_link_timeout_s(GOODBYE_TIMEOUT_S), call.cancel)

        context.add_done_callback(on_call_done)
        session_task.add_done_callback(on_session_end)
        try:
            while (frame := await driver.next_frame()) is not None:
                yield sync_pb2.ConnectResponse(frame=frame)
        finally:
            await cancel_and_wait(session_task)

    async def PresentGrant(  # noqa: N802 gRPC method name
        self, request: sync_pb2.PresentGrantRequest, context: Any
    ) -> sync_pb2.PresentGrantResponse:
        """Verifies an unknown child's grant and stores it for approval. Raises `JournalClosed` on a standby."""
        self._replica.require_leader()
        grants = self._links.grants
        try:
            await grants.add(grants.verify(request.grant))
        except GrantRejected as error:
            return sync_pb2.PresentGrantResponse(rejection=str(error))
        return sync_pb2.PresentGrantResponse()

    def _get_allowed_peers(self) -> dict[str, str]:
        """Returns the child controllers that the caller may claim to be. With TLS, only its certificate identity is
        allowed.
        """
        config, state = self._replica.config, self._replica.state
        client = get_current_client()
        if client is None:
            return get_child_controllers(config, state)
        identity = client.identity
        if identity.kind is not Kind.CONTROLLER or not is_child_controller(
            config, state, identity.name, identity.domain
        ):
            raise ClientRejected(
                grpc.StatusCode.PERMISSION_DENIED,
                "IDENTITY_MISMATCH",
                f"{identity.principal} of domain {identity.domain} is not a child of "
                f"{self._replica.config.controller.id}",
            )
        return {identity.name: identity.domain}

    async def _run(
        self, driver: SessionDriver, frames: AsyncIterator[sync_pb2.Frame], replay_limit: ReplayLimiter
    ) -> None:
        """Runs the session, and then releases its resources."""
        try:
            await driver.run(frames)
        finally:
            self._drivers.discard(driver)
            replay_limit.release(driver.session.peer)
            message = driver.closed.message if driver.closed else "the connection was lost"
            self._links.on_session_closed(driver, message)

    async def run(self, journal: Journal) -> None:
        """Closes all sessions when leadership is lost, because this replica can no longer commit their events."""
        try:
            await asyncio.Event().wait()
        finally:
            self._close_sessions(sync_pb2.GOODBYE_REASON_NOT_LEADER, "this replica is no longer the leader")

    async def stop(self) -> None:
        """Closes all sessions at shutdown."""
        self._close_sessions(sync_pb2.GOODBYE_REASON_SHUTDOWN, "the controller is shutting down")

    def _close_sessions(self, reason: int, message: str) -> None:
        for driver in list(self._drivers):
            driver.close(reason, message)


def _build_goodbye(reason: int, message: str, retry_after_ms: int = 0) -> sync_pb2.ConnectResponse:
    goodbye = sync_pb2.Goodbye(
        reason=reason,  # type: ignore[arg-type]
        message=message,
        retry_after_ms=retry_after_ms,
    )
    return sync_pb2.ConnectResponse(frame=sync_pb2.Frame(goodbye=goodbye))
