"""Keeps the link to the parent controller, as the sync strategy requires. It runs only on the leader."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

import grpc

from controller.auth.key_proofs import create_proofs
from controller.config.sections import ParentSection
from controller.fleet.attention.signals import RetirementNotice, UnknownToParent
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.driver import SessionDriver, wall_ms
from controller.sync.links import Links
from controller.sync.log_search import search_log
from controller.sync.pending_grants import admit_command
from controller.sync.strategy import Strategy, strategy_of
from federation.state.names import is_declined
from federation.state.state import Applied
from federation.sync.backoff import Backoff
from federation.sync.effects import Close
from federation.sync.grants import read_grant
from federation.sync.session import Session
from federation.sync.settings import HEARTBEAT_MS, PeerRole, Settings
from souverix.dial import dialer as dial
from souverix.dial.status import reason_of
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.tasks import spawn
from souverix.transport.path import MAX_WINDOW_BYTES
from souverix.trust.certificates import fingerprint
from souverix.trust.channels import ClientTls
from souverix.trust.errors import Reason
from souverix.trust.files import Credentials
from souverix.v1 import authority_pb2

_log = logging.getLogger(__name__)

#: A session that lasted longer, in seconds, was stable. When it ends, the back-off starts from the beginning.
STABLE_AFTER_S = 10.0

#: Maximum pause in seconds between two attempts to reach the parent on a periodic or opportunistic link.
MAX_PROBE_INTERVAL_S = 15.0

#: Maximum size of a message on the link: one frame of joined runs and its envelope, with a reserve.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024

#: Pause in seconds before the next try to open a session with a renewed certificate.
CHANGE_OVER_RETRY_S = 15.0

#: Timeout for presenting the grant, in seconds. The largest one takes almost five minutes at 9.6 kbit/s.
PRESENT_GRANT_TIMEOUT_S = 300.0

#: With TLS, the parent rejects the certificate before there is a session that could say goodbye.
_GOODBYE_REASONS: dict[str, sync_pb2.GoodbyeReason] = {
    Reason.DOMAIN_RETIRED: sync_pb2.GOODBYE_REASON_RETIRED,
    Reason.UNKNOWN_ISSUER: sync_pb2.GOODBYE_REASON_UNKNOWN_PEER,
}

_BY_PEER = "closed by the peer: "

#: gRPC sends no pings: on a thin link they wait behind data, and their timeout ends a link that lives. The session has
#: its own heartbeats and its own window.
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.http2.lookahead_bytes", MAX_WINDOW_BYTES),
]


class Dialer:
    """Connects to the parent's addresses in turn."""

    def __init__(self, replica: Replica, links: Links, parent: ParentSection) -> None:
        self._replica = replica
        self._links = links
        self._parent = parent
        self._addresses = links.parent_addresses
        self._backoff = Backoff()
        self._dial_now = asyncio.Event()
        self._dialer = dial.Dialer(CHANNEL_OPTIONS)
        self._leader_since_s = 0.0
        self._strategy = strategy_of(replica)
        self._notice: RetirementNotice | None = None
        self._rejection: UnknownToParent | None = None
        links.dial_now = self._dial_now.set
        #: Set when a newer certificate than the one in use is available.
        self._renewed = asyncio.Event()
        if replica.credentials is not None:
            replica.credentials.on_change.append(self._renewed.set)

    async def run(self, journal: Journal) -> None:
        """Keeps the link while this replica is leader, until cancelled."""
        await self._addresses.load()
        self._leader_since_s, self._strategy = time.monotonic(), strategy_of(self._replica)
        with self._replica.changes.listen(self._follow_strategy):
            await self._keep_link(journal)

    def notices(self) -> list[RetirementNotice]:
        """Returns the parent's word that this controller's domain is retired, unless a session has stood since."""
        if self._links.link_up(self._parent.controller):
            self._notice = None
        return [self._notice] if self._notice is not None else []

    def rejections(self) -> list[UnknownToParent]:
        """Returns why the parent last rejected this controller as unknown, unless it has recognized it since."""
        is_linked = self._links.link_up(self._parent.controller)
        return [] if is_linked or self._rejection is None else [self._rejection]

    def _follow_strategy(self, applied: Applied) -> None:
        """Ends a wait that an earlier strategy has planned. The new one may have come in a bundle."""
        if applied.authority_changed and (strategy := strategy_of(self._replica)) != self._strategy:
            self._strategy = strategy
            if strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
                self._dial_now.set()

    def _note_retirement(self, message: str) -> None:
        if self._notice is None:
            _log.error("the parent says that this domain is retired", extra={"reason": message})
        self._notice = RetirementNotice(message.removeprefix(_BY_PEER))

    async def _keep_link(self, journal: Journal) -> None:
        attempt = 0
        while True:
            if self._strategy.mode == authority_pb2.SYNC_MODE_MANUAL:
                await self._dial_now.wait()
            self._dial_now.clear()
            strategy = self._strategy
            ended = await self._one_session(journal, strategy)
            if ended.reason == sync_pb2.GOODBYE_REASON_RETIRED:
                self._note_retirement(ended.message)
            if ended.reason == sync_pb2.GOODBYE_REASON_LEVEL:
                attempt = 0
                if strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
                    await self._pause(strategy.frequency_s)
                continue
            if self._strategy != strategy:
                continue
            if ended.lasted_s > STABLE_AFTER_S:
                attempt = 0
            delay_ms = ended.retry_after_ms or self._backoff.delay_ms(attempt, random.random())  # noqa: S311 jitter
            attempt += 1
            if strategy.mode in (
                authority_pb2.SYNC_MODE_OPPORTUNISTIC,
                authority_pb2.SYNC_MODE_PERIODIC,
            ):
                delay_ms = min(delay_ms, int(MAX_PROBE_INTERVAL_S * 1000))
            self._links.attempt_failed(self._parent.controller, ended.message, wall_ms() + delay_ms)
            await self._pause(delay_ms / 1000)

    async def _one_session(self, journal: Journal, strategy: Strategy) -> _SessionEnd:
        """Runs a session until it ends. When the certificate is renewed, a new session first takes over from the old
        one.
        """
        current = self._begin(journal, strategy)
        try:
            while True:
                renewed = asyncio.create_task(self._renewed.wait())
                try:
                    await asyncio.wait({current.task, renewed}, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    renewed.cancel()
                if current.task.done():
                    return current.task.result()
                current = await self._switch_certificate(current, journal, strategy)
        finally:
            await cancel_and_wait(current.task)

    def _begin(self, journal: Journal, strategy: Strategy) -> _Attempt:
        reloaded = self._replica.credentials
        credentials = reloaded.current if reloaded is not None else None
        self._renewed.clear()
        driver = self._driver(journal, strategy)
        return _Attempt(
            driver, spawn(self._run_session(driver, strategy, credentials), on_failure=None)
        )

    async def _switch_certificate(
        self, current: _Attempt, journal: Journal, strategy: Strategy
    ) -> _Attempt:
        """Opens a session with the renewed certificate, and only then ends the current one. Returns the session that
        continues. If the new session fails, it is tried again later.
        """
        successor = self._begin(journal, strategy)
        live = asyncio.create_task(successor.driver.live.wait())
        try:
            # The successor ends by itself if the parent is silent.
            await asyncio.wait(
                {live, successor.task, current.task}, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            live.cancel()
        if not successor.driver.live.is_set():
            await cancel_and_wait(successor.task)
            await asyncio.wait({current.task}, timeout=CHANGE_OVER_RETRY_S)
            self._renewed.set()
            return current
        await self._links.wait_until_drained(current.driver)
        _log.info("switched the parent link to the renewed certificate")
        current.driver.close(sync_pb2.GOODBYE_REASON_REPLACED, "the certificate was renewed")
        await cancel_and_wait(current.task)
        return successor

    def _driver(self, journal: Journal, strategy: Strategy) -> SessionDriver:
        config = self._replica.config
        session = Session(
            self._replica.state,
            Settings(
                controller=config.controller.id,
                replica=config.controller.replica,
                domain=config.controller.domain,
                incarnation=self._replica.incarnation,
                log_kind=config.log.kind,
                lease_ttl_s=self._replica.lease_ttl_s,
                keeps_values=True,
                peer_role=PeerRole.PARENT,
                peers={self._parent.controller: ""},
                keep_open=strategy.keep_open,
                sync_interval_ms=int(strategy.interval_s * 1000),
                leader_for_ms=int((time.monotonic() - self._leader_since_s) * 1000),
                batch_events_of=lambda parent: strategy.batch_events,
                heartbeat_ms=min(HEARTBEAT_MS, int(strategy.frequency_s * 1000)),
                backlog_events=self._backlog_events(),
                path_of=self._links.path_of,
            ),
        )
        return SessionDriver(
            self._replica, journal, session, self._links, self._parent.addresses[0]
        )

    async def _run_session(
        self, driver: SessionDriver, strategy: Strategy, credentials: Credentials | None
    ) -> _SessionEnd:
        # The parent's certificate names the domain one level above that of our own certificate.
        tls, proofs, signer = None, [], self._replica.signer
        if credentials is not None:
            tls = ClientTls.of(credentials, credentials.controller_name(levels_up=1))
            signers = (*signer.store.shared.signing_keys, signer.current)
            proofs = create_proofs(signers, fingerprint(credentials.leaf))

        def end_when_changed(applied: Applied) -> None:
            # The first session of a domain delivers the record that contains its sync strategy.
            if applied.authority_changed and strategy_of(self._replica) != strategy:
                driver.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "the sync strategy has changed")

        self._links.opened(driver, PeerRole.PARENT)
        close = Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "the link was closed")
        began_s = time.monotonic()
        hints: list[str] = []
        try:
            async with await self._dialer.open(self._addresses.current, tls) as connection:
                driver.on_replicas = partial(self._addresses.learn, route=connection.route)
                driver.address, began_s = connection.route.address, time.monotonic()
                call = sync_pb2_grpc.SyncServiceStub(connection.channel).Connect(
                    metadata=tuple(proofs)
                )
                sender = spawn(_send_frames(call, driver), on_failure=driver.abort)
                try:
                    with self._replica.changes.listen(end_when_changed):
                        close = await driver.run(_frames(call, hints))
                finally:
                    await cancel_and_wait(sender)
                    call.cancel()
                if (
                    close.reason == sync_pb2.GOODBYE_REASON_UNKNOWN_PEER
                    and close.message.startswith(_BY_PEER)
                ):
                    outcome = await self._present_grant(connection.channel)
                    close = Close(close.reason, f"{close.message}; {outcome}")
                    self._rejection = UnknownToParent(outcome)
                elif driver.live.is_set() or close.reason == sync_pb2.GOODBYE_REASON_RETIRED:
                    self._rejection = None
            if not driver.live.is_set():
                self._dialer.refused(connection.route, *hints[:1])
            elif close.reason != sync_pb2.GOODBYE_REASON_LEVEL:
                self._dialer.ended(connection.route)
        except dial.Unreachable as error:
            close = Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, f"UNAVAILABLE: {error}")
            began_s = time.monotonic()
        finally:
            self._links.ended(driver, close.message)
        if close.reason != sync_pb2.GOODBYE_REASON_LEVEL:
            _log.info(
                "not connected to the parent",
                extra={"address": driver.address, "reason": close.message},
            )
        return _SessionEnd(
            close.reason, close.message, close.retry_after_ms, time.monotonic() - began_s
        )

    async def _present_grant(self, channel: grpc.aio.Channel) -> str:
        """Presents the grant to a parent that does not know this controller. Returns the outcome, for operators."""
        own, parent = self._replica.config.controller, self._parent.controller
        grant = await search_log(self._replica, read_grant(self._replica.state, own.domain, parent))
        if not grant.runs:
            return (
                f"this controller has never synced with {parent}, so it cannot prove its membership; register it "
                "there, or remove its settings and data and join with a new token"
            )
        try:
            response = await sync_pb2_grpc.SyncServiceStub(channel).PresentGrant(
                sync_pb2.PresentGrantRequest(grant=grant), timeout=PRESENT_GRANT_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            return f"failed to present this controller's grant to {parent}: {error.details()}"
        if response.rejection:
            return f"{parent} rejected this controller's grant: {response.rejection}"
        return (
            f"{parent} lost this controller's grant in a restore. Local writes are kept, and sync after an "
            f"administrator runs this at {parent}: {admit_command(own.id)}"
        )

    def _backlog_events(self) -> int:
        """Returns an upper estimate of the events of the own subtree that are not yet durable at the parent."""
        state, durability = self._replica.state, self._replica.durability
        own_domain = self._replica.config.controller.domain
        path = state.authority.path_of(own_domain)
        parent = path[-2] if path and len(path) > 1 else ""
        return sum(
            max(0, stream_state.received - durability.reached(parent, stream))
            for stream, stream_state in state.streams.items()
            if state.authority.is_within(stream.domain, own_domain)
            and not is_declined(state, own_domain, stream.domain)
        )

    async def _pause(self, pause_s: float) -> None:
        """Waits, but returns early if an operator requests a session."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._dial_now.wait(), pause_s)


@dataclass(frozen=True, slots=True)
class _Attempt:
    """One session with the parent. The result of `task` tells how it ended."""

    driver: SessionDriver
    task: asyncio.Task[_SessionEnd]


@dataclass(frozen=True, slots=True)
class _SessionEnd:
    reason: int
    message: str
    retry_after_ms: int
    lasted_s: float


async def _send_frames(
    call: grpc.aio.StreamStreamCall[sync_pb2.ConnectRequest, sync_pb2.ConnectResponse],
    driver: SessionDriver,
) -> None:
    try:
        while (frame := await driver.next_frame()) is not None:
            await call.write(sync_pb2.ConnectRequest(frame=frame))
        await call.done_writing()
    except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
        return  # the reading side gets the same error and ends the session


async def _frames(
    call: grpc.aio.StreamStreamCall[sync_pb2.ConnectRequest, sync_pb2.ConnectResponse],
    hints: list[str],
) -> AsyncIterator[sync_pb2.Frame]:
    """Yields the parent's frames. Adds to `hints` the leader's address, if a goodbye names it."""
    try:
        while True:
            response = await call.read()
            if not isinstance(response, sync_pb2.ConnectResponse):
                return
            if response.frame.HasField("goodbye"):
                hints.append(response.frame.goodbye.leader_address)
            yield response.frame
    except grpc.aio.AioRpcError as error:
        if (reason := _GOODBYE_REASONS.get(reason_of(error))) is None:
            raise ConnectionError(f"{error.code().name}: {error.details()}") from error
        yield sync_pb2.Frame(goodbye=sync_pb2.Goodbye(reason=reason, message=error.details()))
