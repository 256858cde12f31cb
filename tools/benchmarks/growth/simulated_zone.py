"""A zone controller reduced to the real state machine and sync session, so that one process can run a thousand.

Each zone has its own keys, mTLS connection and in-memory log. This module mirrors `controller/sync/driver.py` and
`controller/sync/dialer.py`.
"""

import asyncio
import os
import random
import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import grpc

from controller.auth.key_proofs import create_proof
from controller.pki.signing import Ed25519Signer
from controller.sync.dialer import CHANNEL_OPTIONS, STABLE_AFTER_S
from controller.sync.driver import monotonic_ms, wall_ms
from controller.sync.scheduler import TICK_S
from federation.events.clock import HybridClock
from federation.events.codec import ASPECTS, stream_from_message
from federation.events.identifiers import Identity
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.sync.backoff import Backoff
from federation.sync.effects import Close, Compare, Effect, Ingest, Send
from federation.sync.link.transport import PeerPath
from federation.sync.name_claims import receive_on_link
from federation.sync.outbox import ReadLog
from federation.sync.pacing import is_routine_upstream
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole, SyncSessionSettings
from federation.writes.batch_verification import BatchVerifier
from federation.writes.proposal import Proposal
from souverix.dial.dialer import Dialer, Unreachable
from souverix.internal.v1 import event_pb2, sync_pb2, sync_pb2_grpc
from souverix.trust.certificates import fingerprint
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import Ed25519Verifier
from tools.lab.layout import DomainPlan, LocalLayout

#: A node ID, an aspect name and the aspect's value.
Record = tuple[str, str, Any]


class ZoneConfig(NamedTuple):
    """The identity and keys of a simulated controller, and the ID and addresses of its parent."""

    identity: Identity
    signer: Ed25519Signer
    credentials: Credentials
    root_public_key: bytes
    parent: str
    addresses: Sequence[str]

    @classmethod
    def from_layout(cls, layout: LocalLayout, plan: DomainPlan) -> ZoneConfig:
        """Returns the configuration for the controller of `plan`."""
        directory = layout.certificates.leaf(plan.domain, Kind.CONTROLLER, plan.controller)
        return cls(
            Identity(plan.controller, plan.domain, "1"),
            Ed25519Signer.load(layout.signing_key(plan.domain)),
            TrustFiles.in_directory(directory).read(),
            Ed25519Signer.load(layout.root_key).public_key,
            layout.plan(plan.parent).controller,
            layout.addresses(plan.parent),
        )


class SimulatedZone:
    """A controller, which must be registered at its parent. Not thread-safe."""

    def __init__(self, config: ZoneConfig) -> None:
        identity, credentials = config.identity, config.credentials
        self.domain = identity.domain
        self.dials = 0
        self.last_error = ""
        #: While set, the zone ignores its connection but keeps it open, like a host that has lost power.
        self.is_silent = False
        #: The time between the last frame sent and the end of the most recent session.
        self.closed_after_s: float | None = None
        self._last_sent_s = 0.0
        self._identity, self._signer = identity, config.signer
        self._state = FederationState(identity.controller, Ed25519Verifier(), config.root_public_key)
        self._clock = HybridClock(self._state.clock)
        self._log: list[event_pb2.Commit] = []
        self._tls = ClientTls.from_credentials(credentials, credentials.controller_name(levels_up=1))
        self._proofs = tuple(create_proof(self._signer, fingerprint(credentials.leaf)))
        self._addresses = config.addresses
        path = PeerPath()
        self._settings = SyncSessionSettings(
            controller=identity.controller,
            replica="r1",
            domain=identity.domain,
            incarnation=identity.incarnation,
            peer_role=PeerRole.PARENT,
            peers={config.parent: ""},
            sync_interval_ms=0,
            get_peer_path=lambda _: path,
        )
        self._session = SyncSession(self._state, self._settings)
        self._close: Close | None = None
        self._may_have_frames = asyncio.Event()

    def is_in_sync(self) -> bool:
        """Returns whether the zone is connected, may write, and has had all its events acknowledged."""
        return self._session.is_in_sync and self._state.authority.is_master_of_record(
            self._identity.controller, self.domain
        )

    def has_policy(self, domain: str, policy: str) -> bool:
        """Returns whether the zone has applied an ancestor domain's policy."""
        return f"policies/{policy}" in self._state.iter_subjects(domain, "policies")

    def write(self, records: Iterable[Record]) -> None:
        """Writes records about the zone's nodes in one commit."""
        self._write_records(self._propose(), records)

    def _write_records(self, proposal: Proposal, records: Iterable[Record]) -> None:
        domain = proposal.identity.domain
        for node, aspect, body in records:
            proposal.write(domain, f"nodes/{node}", ASPECTS[aspect], body, principal=f"node:{node}")
        self._commit(proposal)

    async def run(self) -> None:
        """Maintains the link to the parent until cancelled, or until the parent drops a silent zone."""
        attempt = 0
        async with Dialer(CHANNEL_OPTIONS, environment={}) as dialer:
            while not self.is_silent:
                self.dials += 1
                self._close, started_s = None, time.monotonic()
                try:
                    async with await dialer.open(self._addresses, self._tls) as connection:
                        await self._run_session(connection.channel)
                except* (Unreachable, ConnectionError, grpc.RpcError, asyncio.InvalidStateError) as errors:
                    self.last_error = str(errors.exceptions[0])
                if time.monotonic() - started_s > STABLE_AFTER_S:
                    attempt = 0
                await asyncio.sleep(self._retry_delay_ms(attempt) / 1000)
                attempt += 1

    def _retry_delay_ms(self, attempt: int) -> int:
        requested_ms = self._close.retry_after_ms if self._close else 0
        return requested_ms or Backoff().delay_ms(attempt, random.random())

    async def _run_session(self, channel: grpc.aio.Channel) -> None:
        call = sync_pb2_grpc.SyncServiceStub(channel).Connect(metadata=self._proofs)
        self._session = SyncSession(self._state, self._settings)
        self._execute(self._session.on_open(*self._read_clocks()))
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._send(call))
                tasks.create_task(self._receive(call))
                tasks.create_task(self._tick())
        finally:
            self.closed_after_s = time.monotonic() - self._last_sent_s
            self._session.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "")
            call.cancel()

    async def _send(self, call: Any) -> None:
        while self._close is None:
            await self._may_have_frames.wait()
            self._may_have_frames.clear()
            while (frame := self._session.transport.next_frame(monotonic_ms())) is not None:
                self._last_sent_s = time.monotonic()
                await call.write(sync_pb2.ConnectRequest(frame=frame))
        raise ConnectionError(self._close.message)

    async def _receive(self, call: Any) -> None:
        async for response in call:
            if not self.is_silent:
                self._execute(self._session.on_frame(response.frame, *self._read_clocks()))
                self._execute(self._session.announce_in_sync(*self._read_clocks()))
                self._may_have_frames.set()
        raise ConnectionError("the parent closed the stream")

    async def _tick(self) -> None:
        # Real zones do not share a clock, so their timers must not fire together.
        await asyncio.sleep(random.uniform(0, TICK_S))
        while not self.is_silent:
            self._execute(self._session.tick(*self._read_clocks()))
            self._execute(self._session.announce_in_sync(*self._read_clocks()))
            await asyncio.sleep(TICK_S)

    def _execute(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._session.transport.put(effect.frame, is_backlog=effect.is_backlog)
                self._may_have_frames.set()
            elif isinstance(effect, ReadLog):
                commits = self._read_log(effect.first_offset)
                self._execute(self._session.on_log_read(commits, monotonic_ms()))
            elif isinstance(effect, Ingest):
                self._ingest(effect)
            elif isinstance(effect, Compare):
                # No log is ever restored, so there are no forks to search for.
                self._execute(self._session.on_compared(*self._read_clocks()))
            elif isinstance(effect, Close):
                self._close = effect
                self._may_have_frames.set()

    def _ingest(self, effect: Ingest) -> None:
        proposal, verifier = self._propose(), BatchVerifier(self._state)
        for verified in [verifier.verify_batch(batch) for batch in effect.batches]:
            receive_on_link(proposal, self._session.scope, verified.batch, verified)
        self._commit(proposal)
        streams = [stream_from_message(batch.stream) for batch in effect.batches]
        self._execute(self._session.on_ingested(streams, effect.size, monotonic_ms()))

    def _propose(self) -> Proposal:
        return Proposal(self._state, self._identity, self._clock, self._signer, wall_ms(), may_stamp=lambda _: True)

    def _commit(self, proposal: Proposal) -> None:
        if proposal.is_empty:
            return
        built = proposal.build(os.urandom(16), "r1", 1)
        applied = self._state.apply(built.commit.offset, built.commit, built.prepared)
        self._append_to_log(built.commit)
        self._on_commit(applied)

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._execute(
            self._session.on_commit(
                monotonic_ms(),
                tree_changed=applied.authority_changed,
                is_routine=is_routine_upstream(self._state, self.domain, applied),
            )
        )

    def _append_to_log(self, commit: event_pb2.Commit) -> None:
        self._log.append(commit)

    def _read_log(self, first_offset: int) -> list[event_pb2.Commit]:
        return self._log[first_offset:]

    def _read_clocks(self) -> tuple[int, int]:
        return monotonic_ms(), self._clock.read(wall_ms())
