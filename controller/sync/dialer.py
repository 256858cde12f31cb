"""Maintains the link to the parent controller according to the sync strategy. Runs only on the leader."""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

import grpc

from controller.auth.key_proofs import create_proof
from controller.config.sections import ParentSection
from controller.eventlog.errors import LogError
from controller.fleet.attention.signals import RetirementNotice, UnknownToParent
from controller.replica.durable_record import DurableRecord
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync import revocation_notice
from controller.sync.driver import SessionDriver, wall_ms
from controller.sync.links import Links
from controller.sync.log_search import search_log
from controller.sync.parent_tls import build_parent_tls
from controller.sync.pending_grants import (
    admit_command,
    check_grant_received,
    describe_missing_grant,
    describe_rejected_grant,
)
from controller.sync.strategy import EffectiveSyncStrategy, get_effective_sync_strategy
from federation.events.aspects import STREAM_REVOKED
from federation.events.identifiers import Lane
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.name_collisions import is_declined
from federation.sync.backoff import Backoff
from federation.sync.effects import Close
from federation.sync.grants import read_grant
from federation.sync.session import SyncSession
from federation.sync.settings import HEARTBEAT_MS, PeerRole, SyncSessionSettings
from souverix.dial import dialer as dial
from souverix.dial.contacts import CUT_OFF, ContactDialer
from souverix.dial.status import get_error_reason
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.tasks import first_done, spawn
from souverix.transport.path import MAX_WINDOW_BYTES
from souverix.trust.certificates import fingerprint
from souverix.trust.errors import Reason
from souverix.trust.files import Credentials
from souverix.v1 import authority_pb2

_log = logging.getLogger(__name__)

#: The reconnect backoff is reset after a session that lasted longer than this.
STABLE_AFTER_S = 10.0

#: The backoff in periodic and opportunistic mode. Its maximum also limits the delay that the parent can request.
INTERMITTENT_BACKOFF = Backoff(maximum_ms=15_000)

#: Maximum gRPC message size: one frame of merged event batches and its envelope, plus headroom.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024

#: Delay before retrying the switch to a renewed certificate.
CERTIFICATE_SWITCH_RETRY_S = 15.0

#: Timeout for sending the membership grant to the parent. The largest grant takes almost five minutes at 9.6 kbit/s.
PRESENT_GRANT_TIMEOUT_S = 300.0

#: Time after which a controller reports that it has not received its grant.
FIRST_SYNC_WITHIN_S = 3600.0

#: With TLS, the parent rejects the certificate before a session exists, so these errors are mapped to goodbye reasons.
_GOODBYE_REASONS: dict[str, sync_pb2.GoodbyeReason] = {
    Reason.DOMAIN_RETIRED: sync_pb2.GOODBYE_REASON_RETIRED,
    Reason.UNKNOWN_ISSUER: sync_pb2.GOODBYE_REASON_UNKNOWN_PEER,
}

_CLOSED_BY_PEER_PREFIX = "closed by the peer: "

#: gRPC keepalive is disabled, because on a slow link its pings queue behind data and time out on a healthy connection.
#: The session has its own heartbeats and flow control.
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.http2.lookahead_bytes", MAX_WINDOW_BYTES),
]


class ParentDialer:
    """Opens sync sessions to the parent, trying its addresses in turn."""

    def __init__(self, replica: Replica, links: Links, parent: ParentSection) -> None:
        self._replica = replica
        self._links = links
        self._parent = parent
        self._addresses = links.parent_addresses
        self._dial_now = asyncio.Event()
        self._dialer = dial.Dialer(CHANNEL_OPTIONS)
        self._contact_dialer = ContactDialer(lambda: HEARTBEAT_MS / 1000, CHANNEL_OPTIONS)
        self._leader_since_s = time.monotonic()
        self._strategy = get_effective_sync_strategy(replica)
        self._strategy_changed = asyncio.Event()
        self._notice: RetirementNotice | None = None
        self._rejection: UnknownToParent | None = None
        #: A copy of the stored revocation notice.
        self._revocation = ""
        links.dial_now = self._dial_now.set
        #: Set when a newer certificate than the one in use is available.
        self._renewed = asyncio.Event()
        if replica.credentials is not None:
            replica.credentials.on_change.append(self._renewed.set)

    async def run(self, journal: Journal) -> None:
        """Maintains the link until cancelled. Runs as a leader task."""
        await self._addresses.load()
        with contextlib.suppress(LogError):  # The next rejection would repeat the notice.
            self._revocation = await revocation_notice.read_notice(self._replica.log)
        self._leader_since_s, self._strategy = time.monotonic(), get_effective_sync_strategy(self._replica)
        with self._replica.changes.listen(self._update_strategy):
            async with self._dialer, self._contact_dialer:
                await self._maintain_link(journal)

    def retirement_notices(self) -> list[RetirementNotice]:
        """Returns the parent's notice that this domain is retired, if any. A successful connection clears it."""
        if self._links.link_up(self._parent.controller):
            self._notice = None
        return [self._notice] if self._notice is not None else []

    def rejections(self) -> list[UnknownToParent]:
        """Returns the parent's current rejection of this controller or, without one, a grant that is overdue."""
        if self._links.link_up(self._parent.controller):
            return []
        if self._revocation:
            message = (
                f"{self._parent.controller} rejects this controller: {self._revocation}. Its writes have no effect "
                "upstream, and it admits no controllers. Replace it, starting at the parent"
            )
            return [UnknownToParent(message, revocation_notice.format_replace_command(self._replica))]
        if self._rejection is not None:
            return [self._rejection]
        if time.monotonic() - self._leader_since_s < FIRST_SYNC_WITHIN_S:
            return []
        return check_grant_received(
            self._replica.state, self._replica.config.controller.domain, self._parent.controller
        )

    @listens_to(Topic.AUTHORITY_CHANGES)
    def _update_strategy(self, _: AppliedCommit) -> None:
        """Interrupts the current wait when the sync strategy changes, for example through a bundle import."""
        if (strategy := get_effective_sync_strategy(self._replica)) != self._strategy:
            self._strategy = strategy
            self._strategy_changed.set()
            if strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
                self._dial_now.set()

    def _record_retirement(self, message: str) -> None:
        if self._notice is None:
            _log.error("the parent reports that this domain is retired", extra={"reason": message})
        self._notice = RetirementNotice(message.removeprefix(_CLOSED_BY_PEER_PREFIX))

    async def _store_revocation(self, journal: Journal, notice: str) -> None:
        """Stores the parent's notice that this controller is revoked. An empty notice withdraws the last one."""
        notice = notice[: revocation_notice.MAX_NOTICE_CHARS]
        if notice != self._revocation:
            await DurableRecord(self._replica.log, journal, revocation_notice.RECORD_NAME).store(notice.encode())
            self._revocation = notice

    async def _on_accepted(self, journal: Journal, dialer: dial.Dialer, driver: SessionDriver) -> None:
        """Once the leader has accepted the session, closes the other attempts and withdraws any revocation notice."""
        await driver.live.wait()
        await dialer.close()
        await self._store_revocation(journal, "")

    async def _maintain_link(self, journal: Journal) -> None:
        attempt = 0
        while True:
            if self._strategy.mode != authority_pb2.SYNC_MODE_OPPORTUNISTIC:
                await self._contact_dialer.close()  # Its leftover attempts would keep probing.
            if self._strategy.mode == authority_pb2.SYNC_MODE_MANUAL:
                await self._dial_now.wait()
            self._dial_now.clear()
            self._strategy_changed.clear()
            strategy = self._strategy
            result = await self._run_with_renewals(journal, strategy)
            if result.reason == sync_pb2.GOODBYE_REASON_RETIRED:
                self._record_retirement(result.message)
            if result.reason == sync_pb2.GOODBYE_REASON_IN_SYNC:
                attempt = 0
                if strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
                    await self._sleep_until_next_attempt(strategy.frequency_s)
                continue
            if self._strategy != strategy or result.should_try_next_replica:
                continue
            if result.is_between_contacts:
                attempt = 0
                self._links.record_failed_attempt(self._parent.controller, result.message, wall_ms())
                continue
            if result.duration_s > STABLE_AFTER_S:
                attempt = 0
            delay_ms = _compute_retry_delay_ms(strategy, attempt, result.retry_after_ms)
            attempt += 1
            self._links.record_failed_attempt(self._parent.controller, result.message, wall_ms() + delay_ms)
            await self._sleep_until_next_attempt(delay_ms / 1000)

    async def _run_with_renewals(self, journal: Journal, strategy: EffectiveSyncStrategy) -> _SessionEnd:
        """Runs a session until it closes, switching to a new session whenever the certificate is renewed.

        Dialling can take minutes. An attempt that is not live yet is therefore abandoned if the certificate or the sync
        strategy changes.
        """
        current_attempt = self._start_attempt(journal, strategy)
        try:
            while True:
                await first_done(current_attempt.wait(), self._renewed.wait(), self._strategy_changed.wait())
                if current_attempt.task.done():
                    return current_attempt.task.result()
                is_live = current_attempt.driver.live.is_set()
                if self._strategy_changed.is_set():
                    _close_for_new_strategy(current_attempt.driver)
                    return await current_attempt.task if is_live else _STRATEGY_CHANGED
                if is_live:
                    current_attempt = await self._switch_certificate(current_attempt, journal, strategy)
                else:
                    await cancel_and_wait(current_attempt.task)
                    current_attempt = self._start_attempt(journal, strategy)
        finally:
            await cancel_and_wait(current_attempt.task)

    def _start_attempt(self, journal: Journal, strategy: EffectiveSyncStrategy) -> _SessionAttempt:
        credential_source = self._replica.credentials
        credentials = credential_source.current if credential_source is not None else None
        self._renewed.clear()
        driver = self._create_driver(journal, strategy)
        session = self._run_session(journal, driver, strategy, credentials)
        return _SessionAttempt(driver, spawn(session, on_failure=None))

    async def _switch_certificate(
        self, current_attempt: _SessionAttempt, journal: Journal, strategy: EffectiveSyncStrategy
    ) -> _SessionAttempt:
        """Opens a session with the renewed certificate before closing the current one. Returns the active session.

        If the new session fails, the current one is kept and the switch is retried later.
        """
        new_attempt = self._start_attempt(journal, strategy)
        try:
            # No timeout is needed, because the new session closes itself if the parent does not respond.
            await first_done(new_attempt.driver.live.wait(), new_attempt.wait(), current_attempt.wait())
            if new_attempt.driver.live.is_set():
                await self._links.wait_until_drained(current_attempt.driver)
                _log.info("switched the parent link to the renewed certificate")
                current_attempt.driver.close(sync_pb2.GOODBYE_REASON_REPLACED, "the certificate was renewed")
                await cancel_and_wait(current_attempt.task)
                return new_attempt
        except BaseException:
            await cancel_and_wait(new_attempt.task)
            raise
        await cancel_and_wait(new_attempt.task)
        await asyncio.wait({current_attempt.task}, timeout=CERTIFICATE_SWITCH_RETRY_S)
        self._renewed.set()
        return current_attempt

    def _create_driver(self, journal: Journal, strategy: EffectiveSyncStrategy) -> SessionDriver:
        config = self._replica.config
        session = SyncSession(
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
                peer_role=PeerRole.PARENT,
                peers={self._parent.controller: ""},
                keep_open=strategy.keep_open,
                sync_interval_ms=int(strategy.interval_s * 1000),
                leader_for_ms=int((time.monotonic() - self._leader_since_s) * 1000),
                get_batch_size=lambda parent: strategy.batch_events,
                heartbeat_ms=min(HEARTBEAT_MS, int(strategy.frequency_s * 1000)),
                backlog_events=self._estimate_backlog_events(),
                get_peer_path=self._links.peer_path,
            ),
            self._links.verifier.get,
        )
        return SessionDriver(self._replica, journal, session, self._links, self._parent.addresses[0])

    async def _run_session(
        self, journal: Journal, driver: SessionDriver, strategy: EffectiveSyncStrategy, credentials: Credentials | None
    ) -> _SessionEnd:
        # The parent's expected server name is derived from this controller's certificate, one domain level up.
        tls, proofs, signer = None, [], self._replica.signer
        if credentials is not None:
            tls = build_parent_tls(self._replica, credentials)
            proofs = create_proof(signer, fingerprint(credentials.leaf))

        @listens_to(Topic.AUTHORITY_CHANGES, STREAM_REVOKED)
        def close_if_outdated(applied_commit: AppliedCommit) -> None:
            # The first session of a domain delivers the record that contains its sync strategy.
            if applied_commit.authority_changed and get_effective_sync_strategy(self._replica) != strategy:
                _close_for_new_strategy(driver)
            # A bundle can deliver the revocation of the very host that this session is connected to.
            if tls is not None and any(
                key.domain in driver.session.scope.ancestors for key in applied_commit.select_keys(STREAM_REVOKED)
            ):
                message = "an upstream controller was revoked; reconnecting to verify the parent again"
                driver.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)

        self._links.on_session_opened(driver, PeerRole.PARENT)
        close = Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "the link was closed")
        started_s = time.monotonic()
        leader_hints: list[str] = []
        revocations: list[str] = []
        has_untried_route = is_between_contacts = False
        is_opportunistic = strategy.mode == authority_pb2.SYNC_MODE_OPPORTUNISTIC
        dialer = self._contact_dialer if is_opportunistic else self._dialer
        try:
            async with await dialer.open(self._addresses.current, tls) as connection:
                driver.on_replicas = partial(self._addresses.learn, route=connection.route)
                driver.address, started_s = connection.route.address, time.monotonic()
                call = sync_pb2_grpc.SyncServiceStub(connection.channel).Connect(metadata=tuple(proofs))
                sender_task = spawn(_send_frames(call, driver), on_failure=driver.abort)
                cleanup_task = spawn(self._on_accepted(journal, dialer, driver), on_failure=None)
                try:
                    with self._replica.changes.listen(close_if_outdated):
                        close = await driver.run(_receive_frames(call, leader_hints, revocations))
                finally:
                    await cancel_and_wait(sender_task, cleanup_task)
                    call.cancel()
                if revocations:
                    await self._store_revocation(journal, revocations[0])
                if close.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER and close.message.startswith(
                    _CLOSED_BY_PEER_PREFIX
                ):
                    outcome = await self._present_grant(connection.channel)
                    close = Close(close.reason, f"{close.message}; {outcome}")
                    self._rejection = UnknownToParent(outcome)
                elif driver.live.is_set() or close.reason == sync_pb2.GOODBYE_REASON_RETIRED:
                    self._rejection = None
            if is_between_contacts := connection.is_cut_off:
                close = Close(close.reason, CUT_OFF)
            elif not driver.live.is_set():
                has_untried_route = dialer.record_rejection(connection.route, *leader_hints[:1])
            elif close.reason != sync_pb2.GOODBYE_REASON_IN_SYNC:
                dialer.record_disconnect(connection.route)
        except dial.Unreachable as error:
            close = Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, f"UNAVAILABLE: {error}")
            started_s, is_between_contacts = time.monotonic(), is_opportunistic and error.timed_out
        finally:
            self._links.on_session_closed(driver, close.message)
        if close.reason != sync_pb2.GOODBYE_REASON_IN_SYNC:
            _log.info("not connected to the parent", extra={"address": driver.address, "reason": close.message})
        return _SessionEnd(
            close.reason,
            close.message,
            close.retry_after_ms,
            time.monotonic() - started_s,
            has_untried_route and close.reason == sync_pb2.GOODBYE_REASON_NOT_LEADER,
            is_between_contacts,
        )

    async def _present_grant(self, channel: grpc.aio.Channel) -> str:
        """Sends proof of membership to a parent that does not recognize this controller. Returns a status message."""
        controller, parent = self._replica.config.controller, self._parent.controller
        grant = await search_log(self._replica, read_grant(self._replica.state, controller.domain, parent))
        if not grant.batches:
            return describe_missing_grant(parent)
        try:
            response = await sync_pb2_grpc.SyncServiceStub(channel).PresentGrant(
                sync_pb2.PresentGrantRequest(grant=grant), timeout=PRESENT_GRANT_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            return f"failed to present this controller's grant to {parent}: {error.details()}"
        if response.rejection:
            return describe_rejected_grant(parent, response.rejection)
        return (
            f"{parent} lost this controller's grant in a restore. Local writes are retained and will "
            f"sync after an administrator runs this command at {parent}: {admit_command(controller.id)}"
        )

    def _estimate_backlog_events(self) -> int:
        """Returns an upper bound on the number of events in this subtree that the parent has not acknowledged."""
        state, durability = self._replica.state, self._replica.durability
        own_domain = self._replica.config.controller.domain
        path = state.authority.get_path(own_domain)
        parent = path[-2] if path and len(path) > 1 else ""
        return sum(
            max(0, stream_state.received - durability.durable_sequence(parent, stream))
            for stream, stream_state in state.streams.items()
            if stream.lane is not Lane.LOCAL
            and state.authority.is_within(stream.domain, own_domain)
            and not is_declined(state, own_domain, stream.domain)
        )

    async def _sleep_until_next_attempt(self, delay_s: float) -> None:
        """Sleeps for `delay_s`, or until an immediate sync is requested."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._dial_now.wait(), delay_s)


@dataclass(frozen=True, slots=True)
class _SessionAttempt:
    """A connection attempt to the parent. The result of `task` describes how the session ended."""

    driver: SessionDriver
    task: asyncio.Task[_SessionEnd]

    async def wait(self) -> None:
        """Waits until the session has ended. Cancelling the wait does not affect the session."""
        await asyncio.wait([self.task])


@dataclass(frozen=True, slots=True)
class _SessionEnd:
    reason: int
    message: str
    retry_after_ms: int = 0
    duration_s: float = 0.0
    #: True if a standby answered, and this round has not tried every replica. The backoff applies only between rounds.
    should_try_next_replica: bool = False
    #: True if an opportunistic link is dropping packets. A backoff could then miss the next contact.
    is_between_contacts: bool = False


_STRATEGY_CHANGED = _SessionEnd(sync_pb2.GOODBYE_REASON_STRATEGY_CHANGED, "the sync strategy has changed")


def _close_for_new_strategy(driver: SessionDriver) -> None:
    """Closes a session once its bulk writes are delivered, because in manual mode no other session follows."""

    async def drain_and_close() -> None:
        await driver.drain_bulk_writes()
        driver.close(_STRATEGY_CHANGED.reason, _STRATEGY_CHANGED.message)

    if driver.has_undelivered_bulk_writes:
        driver.start_task(drain_and_close())
    else:
        driver.close(_STRATEGY_CHANGED.reason, _STRATEGY_CHANGED.message)


def _compute_retry_delay_ms(strategy: EffectiveSyncStrategy, attempt: int, retry_after_ms: int) -> int:
    """Returns the delay after a failed attempt. `retry_after_ms` is the delay that the parent requested, or 0."""
    jitter = random.random()  # noqa: S311 jitter
    if strategy.mode in (authority_pb2.SYNC_MODE_OPPORTUNISTIC, authority_pb2.SYNC_MODE_PERIODIC):
        return min(retry_after_ms, INTERMITTENT_BACKOFF.maximum_ms) or INTERMITTENT_BACKOFF.delay_ms(attempt, jitter)
    return retry_after_ms or Backoff().delay_ms(attempt, jitter)


async def _send_frames(
    call: grpc.aio.StreamStreamCall[sync_pb2.ConnectRequest, sync_pb2.ConnectResponse], driver: SessionDriver
) -> None:
    try:
        while (frame := await driver.next_frame()) is not None:
            await call.write(sync_pb2.ConnectRequest(frame=frame))
        await call.done_writing()
    except grpc.aio.AioRpcError, asyncio.InvalidStateError:
        return  # The reader gets the same error and closes the session.


async def _receive_frames(
    call: grpc.aio.StreamStreamCall[sync_pb2.ConnectRequest, sync_pb2.ConnectResponse],
    leader_hints: list[str],
    revocations: list[str],
) -> AsyncIterator[sync_pb2.Frame]:
    """Yields the frames received from the parent.

    Appends the leader address from a goodbye frame to `leader_hints`, and a rejection as revoked to `revocations`.
    """
    try:
        while True:
            response = await call.read()
            if not isinstance(response, sync_pb2.ConnectResponse):
                return
            if response.frame.HasField("goodbye"):
                leader_hints.append(response.frame.goodbye.leader_address)
            yield response.frame
    except grpc.aio.AioRpcError as error:
        if revocation_notice.is_revocation(get_error_reason(error), error.details() or ""):
            revocations.append(error.details() or "")
        if (reason := _GOODBYE_REASONS.get(get_error_reason(error))) is None:
            raise ConnectionError(f"{error.code().name}: {error.details()}") from error
        yield sync_pb2.Frame(goodbye=sync_pb2.Goodbye(reason=reason, message=error.details()))
