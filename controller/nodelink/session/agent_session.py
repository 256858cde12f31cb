"""The session of one agent: hello, proof, backlog replay, then live traffic.

The session is independent of the transport: it reads frames from any iterator and yields responses from `frames`. It
can therefore run on the agent's own gRPC stream or on a multiplexed relay stream.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta

from controller.auth.client_identity import get_current_client
from controller.content.blobs import BlobStoreError
from controller.fleet.connectivity.spectrum import VISIT_COMPLETE
from controller.fleet.connectivity.table import MAX_BACKLOG, MAX_RTT_S
from controller.fleet.state_view import NodePlacement
from controller.nodelink.agent_keys import (
    draft_pin,
    draft_trust_chain,
    has_encryption_key,
    is_bound_to_certificate,
    is_trust_chain_recorded,
    pinned_key,
)
from controller.nodelink.connect_queue import ReconnectStage
from controller.nodelink.handshake import ConnectionRejected, check_hello, count_backlog, next_frame
from controller.nodelink.incidents import is_backlog_rejected
from controller.nodelink.link import (
    NOT_LEADER_MESSAGE,
    ConnectionAttempt,
    Link,
    LinkCloseReason,
    build_goodbye,
    idle_clock_s,
)
from controller.nodelink.link_manager import BUSY_RETRY_S, LinkManager
from controller.nodelink.report_events import NodeMoved, last_report_sequence
from controller.nodelink.reports import LinkProtocolError
from controller.nodelink.session.frame_authenticator import FrameAuthenticator
from controller.nodelink.session.identification import Identification
from controller.nodelink.session.reconnect import Reconnect
from controller.nodelink.session.scheduled_connections import answer_leave_request, connect_interval_s
from controller.nodelink.session.signed_frames import SignedFrameVerifier
from controller.nodelink.session_states import NodeSession, SessionState, SessionTrigger
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit
from federation.errors import InvalidWrite
from souverix.agent.v1 import nodelink_pb2
from souverix.tasks import spawn
from souverix.transport.flow import build_resumption
from souverix.transport.fragments import FragmentError
from souverix.trust.identity import Kind
from souverix.trust.root_ca_rotation import truncate_installed_trust

_log = logging.getLogger(__name__)

Request = nodelink_pb2.ConnectRequest
Response = nodelink_pb2.ConnectResponse

#: Length of nonces and session tokens. Both are random and long enough never to repeat.
NONCE_BYTES = 32
TOKEN_BYTES = 16


@asynccontextmanager
async def _while_leading(journal: Journal) -> AsyncIterator[None]:
    """Interrupts the block with `ConnectionRejected` if the replica loses leadership.

    After leadership is lost, `commit` blocks until it is cancelled. Closing the link normally cancels the commit, but
    during the handshake there is no link yet.
    """
    scope, is_active = asyncio.timeout(None), True

    def interrupt(_: object) -> None:
        if is_active:
            scope.reschedule(0)

    journal.failed.add_done_callback(interrupt)
    try:
        async with scope:
            yield
    except TimeoutError:
        if not scope.expired():
            raise
        raise ConnectionRejected(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE) from None
    finally:
        is_active = False
        journal.failed.remove_done_callback(interrupt)


class AgentSession:
    """One agent's session.

    Args:
        link_manager: The state shared by all sessions.
        requests: The frames from the agent.
        peer: The agent's network address.
        relay: The ID of the agent's relay, or an empty string for a direct connection.
        on_open: Called with the link when the handshake succeeds.
    """

    def __init__(
        self,
        link_manager: LinkManager,
        requests: AsyncIterator[Request],
        peer: str,
        relay: str = "",
        on_open: Callable[[Link], None] = lambda link: None,
    ) -> None:
        self._relay = relay
        self._on_open = on_open
        self._link_manager = link_manager
        self._requests = requests
        self._peer = peer
        self._session = NodeSession(secrets.token_bytes(TOKEN_BYTES))
        self._reconnect: Reconnect | None = None
        #: Authenticates outgoing frames. None without TLS.
        self._authenticator: FrameAuthenticator | None = None
        #: Verifies signed frames. Set only if the stream was opened with a relay's certificate.
        self._signed_frames: SignedFrameVerifier | None = None
        #: The time between sending the challenge and receiving the proof.
        self._rtt_s = 0.0
        self._reader: asyncio.Task[None] | None = None

    async def frames(self) -> AsyncGenerator[Response]:
        """Yields the frames for the agent until the session ends."""
        try:
            journal = await self._link_manager.require_journal()
            hello = await next_frame(self._requests, "hello")
            check_hello(hello)
            self._link_manager.fence_guard.check(journal, hello)
            identification = Identification(self._link_manager, journal, hello, self._peer, self._relay)
            async with _while_leading(journal):
                placement = await identification.check_hello()
            await identification.wait_in_connect_queue(placement)
            identification.check_unchanged(placement)
            nonce = secrets.token_bytes(NONCE_BYTES)
            challenged_s = idle_clock_s()
            yield self._build_challenge(hello, placement, nonce)
            proof = await next_frame(self._requests, "proof")
            self._rtt_s = max(0.0, idle_clock_s() - challenged_s)
            async with self._link_manager.connect_queue.slots.acquire(ReconnectStage.PROOF), _while_leading(journal):
                identification.check_unchanged(placement)
                await identification.verify_proof(placement, nonce, proof)
                reconnect = await self._open_link(identification, placement)
        except ConnectionRejected as rejection:
            is_busy = rejection.reason == nodelink_pb2.LINK_END_BUSY
            self._session.transition(SessionTrigger.RATE_LIMITED if is_busy else SessionTrigger.REJECTED)
            frame = build_goodbye(rejection.reason, str(rejection), rejection.retry_after_s, rejection.leader_address)
            frame.fence.CopyFrom(self._link_manager.fence(0))
            yield frame
            return
        self._on_open(reconnect.link)
        self._reader = spawn(self._serve(reconnect), on_failure=None)
        try:
            async for frame in reconnect.link.frames():
                yield frame if self._authenticator is None else self._authenticator.authenticate(frame)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the session. Safe to call more than once, and before the link is open."""
        if self._reader is not None:
            self._reader.cancel()
        self._session.transition(SessionTrigger.LOST)
        if self._reconnect is None:
            return
        link, link_manager = self._reconnect.link, self._link_manager
        self._reconnect.close()
        if not link_manager.links.remove(link):
            return
        link.mark_disconnected(LinkCloseReason("connection_lost", "the connection was lost"))
        link_manager.suspended_fragments.suspend(link.node, link.flow.reassembler)
        link_manager.dispatcher.link_closed(link)
        link_manager.connectivity.link_closed(link)
        link_manager.attestation.link_closed(link)
        close_reason = link.end_reason
        cause = (
            VISIT_COMPLETE if link.has_completed_scheduled_connection() else close_reason.reason if close_reason else ""
        )
        _log.info("link closed", extra={"node": link.node, "cause": cause})

    # Handshake.

    def _build_challenge(self, hello: nodelink_pb2.AgentHello, placement: NodePlacement, nonce: bytes) -> Response:
        if not self._link_manager.replica.is_lease_valid():
            raise ConnectionRejected(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)
        frame = Response(challenge=nodelink_pb2.Challenge(nonce=nonce))
        frame.fence.CopyFrom(self._link_manager.fence(placement.epoch))
        frame.fence.signature = self._link_manager.fence_guard.sign(frame.fence)
        if self._link_manager.authenticator is not None and hello.exchange_key:
            self._authenticator = FrameAuthenticator(self._link_manager.authenticator.credentials.current, hello, frame)
            frame = self._authenticator.challenge
        self._session.transition(SessionTrigger.CAPACITY_FREE)
        return frame

    async def _open_link(self, identification: Identification, placement: NodePlacement) -> Reconnect:
        """Completes the handshake: records the agent's keys, replaces any previous link, and sends the welcome
        frame.
        """
        link_manager, hello, certificate_owner, journal = (
            self._link_manager,
            identification.hello,
            identification.certificate_owner,
            identification.journal,
        )
        encryption_key = identification.encryption_key
        state_view = link_manager.replica.state
        if not identification.is_known:
            await link_manager.enrollment.enroll(
                journal, hello, self._peer, identification.relay, encryption_key, certificate_owner
            )
        elif (
            not pinned_key(state_view, placement.domain, hello.node)
            or not has_encryption_key(state_view, placement.domain, hello.node, encryption_key)
            or (
                certificate_owner is not None
                and not is_bound_to_certificate(
                    state_view, link_manager.replica.revocations, placement.domain, hello.node
                )
            )
        ):
            key = await commit(
                journal,
                lambda proposal: draft_pin(
                    proposal, placement.domain, hello.node, hello.public_key, encryption_key, certificate_owner
                ),
            )
            if key != hello.public_key:
                await identification.reject_key(placement, key, certificate_owner)
        installed_trust = truncate_installed_trust(hello.trust) if hello.HasField("trust") else None
        # Record the certificate that the agent authenticated with, if it is new.
        if (
            certificate_owner is not None
            and link_manager.authenticator is not None
            and not is_trust_chain_recorded(
                state_view, placement.domain, hello.node, certificate_owner, installed_trust
            )
        ):
            chain = link_manager.authenticator.build_chain(certificate_owner)
            await commit(
                journal,
                lambda proposal: draft_trust_chain(
                    proposal, placement.domain, hello.node, certificate_owner, chain, installed_trust
                ),
            )
        identification.check_unchanged(placement)
        now_s = time.monotonic()
        fingerprint = certificate_owner.fingerprint if certificate_owner is not None else ""
        link_manager.evict_previous_link(hello, ConnectionAttempt(self._peer, self._relay, fingerprint, now_s))
        last_committed = last_report_sequence(state_view, placement.domain, hello.node, hello.source)
        backlog = count_backlog(hello, last_committed)
        if is_backlog_rejected(state_view, placement.domain, hello.node):
            self._session.transition(SessionTrigger.PROVED_ISOLATED)
        else:
            self._session.transition(SessionTrigger.PROVED_WITH_BACKLOG if backlog else SessionTrigger.PROVED_IN_SYNC)
        link = Link(
            hello.node,
            placement.domain,
            hello.source,
            hello.agent_instance_id,
            self._session,
            link_manager.fence(placement.epoch),
            now_s,
            link_manager.replica.is_lease_valid,
            link_manager.links.timing,
        )
        link.supports_replicas = hello.supports_replicas
        link.supports_tunnels = hello.supports_tunnels
        link.peer, link.relay, link.certificate_owner = self._peer, self._relay, certificate_owner
        client = get_current_client()
        if certificate_owner is not None and client is not None:
            is_direct = client.fingerprint == certificate_owner.fingerprint
            link.relayed_certificate = None if is_direct else certificate_owner
        # Without an exchange key, the proof does not cover the encryption key, so a relay could substitute its own.
        if hello.exchange_key or link.relayed_certificate is None:
            link.encryption_key = encryption_key.public_key
        link.backlog_reports, link.handshake_rtt_s = backlog, self._rtt_s
        link.flow.path.record_round_trip(self._rtt_s, now_s)
        link.flow.reassembler = link_manager.suspended_fragments.resume(hello.node)
        link.flow.start(hello.resumption.held)
        link.record_agent_state(hello)
        link.installed_trust = installed_trust if self._authenticator is not None else None
        link.connect_interval_s = connect_interval_s(hello)
        link_manager.links.add(link)
        reconnect = self._reconnect = Reconnect(link_manager, link, last_committed, journal, hello.public_key)
        # Check the certificate rather than `self._relay`, because a relay can also open a direct stream for a node.
        if client is not None and client.identity.kind is Kind.RELAY:
            self._signed_frames = SignedFrameVerifier(link_manager.verifier, hello.public_key, self._session.token)
        self._send_welcome(link, last_committed)
        _log.info("link opened", extra={"node": link.node, "agent": hello.agent_version})
        return reconnect

    def _send_welcome(self, link: Link, last_committed: int) -> None:
        link_manager = self._link_manager
        timing = link_manager.links.timing
        welcome = nodelink_pb2.Welcome(
            domain=link.domain,
            heartbeat_interval=timedelta(seconds=timing.interval_s),
            silence_limit=timedelta(seconds=timing.leader_silence_s),
            reports_acknowledged=last_committed,
            session_token=self._session.token,
            locked=self._session.state is not SessionState.LIVE,
            signed=self._signed_frames is not None,
            return_spread=timedelta(seconds=timing.spread_s),
            replicas=link_manager.links.replica_addresses if link.supports_replicas else None,
            resumption=build_resumption(link.flow.reassembler),
        )
        link.send(Response(welcome=welcome))
        if self._session.state is SessionState.QUARANTINED:
            isolation_notice = nodelink_pb2.Isolated(
                reason="BACKLOG_REJECTED",
                message="the node is still quarantined because its backlog was rejected; an operator must release it",
            )
            link.send(Response(isolated=isolation_notice))
        link_manager.dispatcher.link_opened(link)
        link.on_answer = link_manager.connectivity.link_opened
        link_manager.attestation.link_opened(link)
        link_manager.desired_state_sender.link_opened(link)
        link_manager.trust_updates.link_opened(link)

    # Established link.

    async def _serve(self, reconnect: Reconnect) -> None:
        """Runs the reader, report intake and replay tasks until any of them exits, and records why the link closed."""
        link = reconnect.link
        tasks = {
            asyncio.create_task(self._read(reconnect)),
            asyncio.create_task(reconnect.commit_reports()),
            asyncio.create_task(reconnect.run()),
        }
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        except (LinkProtocolError, FragmentError, InvalidWrite, BlobStoreError) as error:
            link.close(nodelink_pb2.LINK_END_PROTOCOL_ERROR, "protocol_error", str(error))
        except NodeMoved as error:
            link.close(nodelink_pb2.LINK_END_MOVED, "moved", str(error))
        except OSError as error:
            message = f"the controller failed to read its blob store: {error}; check the controller's disk"
            reason = nodelink_pb2.LINK_END_UNSPECIFIED
            link.close(reason, "blob_read_failed", message, retry_after_s=BUSY_RETRY_S)
        except Exception as error:  # noqa: BLE001 one link's failure must not affect others
            _log.exception("agent link failed", extra={"node": link.node}, exc_info=error)
            message = "internal error on the agent link; see the controller log for details"
            link.close(nodelink_pb2.LINK_END_UNSPECIFIED, "controller_failed", message)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(self, reconnect: Reconnect) -> None:
        """Reads and dispatches the agent's frames until the stream closes."""
        link_manager, link = self._link_manager, reconnect.link
        async for received_frame in self._requests:
            if not link.is_open:
                return
            link.record_activity(time.monotonic())
            if link.duplicate_attempt is not None:
                await link_manager.record_duplicate_agent(link, reconnect.journal)
            request = received_frame if self._signed_frames is None else self._signed_frames.unwrap(received_frame)
            if request is None or (request := link.receive(request)) is None:
                continue
            kind = request.WhichOneof("kind") or ""
            if kind and not self._session.allows_frame(kind):
                raise LinkProtocolError(f"unexpected {kind} frame in session state {self._session.state.name}")
            match kind:
                case "heartbeat":
                    _handle_heartbeat(link, request.heartbeat)
                    measurements = (link.rtt_s, link.backlog_reports, link.heard_s)
                    link_manager.replica.connectivity.record_heartbeat(link.node, *measurements)
                case "report":
                    reconnect.intake.enqueue(request.report)
                case "chunk":
                    await reconnect.intake.store_chunk(request.chunk)
                case "result":
                    reconnect.intake.flush()
                    link_manager.dispatcher.on_result(link, request.result)
                case "replay_chunk":
                    reconnect.stage_chunk(request.replay_chunk)
                case "attestation":
                    link_manager.attestation.on_statement(link, request.attestation, self._peer)
                case "leave_request":
                    answer_leave_request(link_manager, link, request.leave_request)
                case "goodbye":
                    await reconnect.intake.finish()
                    link.mark_disconnected(LinkCloseReason("agent_stopped", request.goodbye.reason[:200]))
                    return
        link.mark_disconnected(LinkCloseReason("connection_lost", "the agent closed the stream"))


def _handle_heartbeat(link: Link, heartbeat: nodelink_pb2.AgentHeartbeat) -> None:
    link.backlog_reports = min(heartbeat.backlog_reports, MAX_BACKLOG)
    if heartbeat.HasField("rtt"):
        link.rtt_s = min(max(0.0, heartbeat.rtt.seconds + heartbeat.rtt.nanos / 1e9), MAX_RTT_S)
        link.flow.record_round_trip(link.rtt_s, link.heard_s)
    ack = nodelink_pb2.HeartbeatAck(ping_ms=heartbeat.ping_ms, nonce=heartbeat.nonce[:NONCE_BYTES])
    link.send(Response(heartbeat_ack=ack))
