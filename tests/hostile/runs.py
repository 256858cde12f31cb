"""Hostile runs of events, given to the core as a sync session does. `hostile` adds the random faults.

The core has the state of a real region that has none of the zone's events.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd_log import EtcdLog
from controller.pki.signing import Ed25519Signer
from federation.errors import InvalidWrite
from federation.events.chain import chain_start, extend_chain, seal
from federation.events.clock import HybridClock
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt, StreamHead, check_received_run
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import stream_pb2
from tests.hostile.mutations import mutate
from tests.hostile.zone import export_zone_bundle, read_signing_key
from tools.benchmarks.partitioned_zone import REGION, ZONE, plans, region_from_before
from tools.benchmarks.resident import resident_mib
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup

#: Number of runs with only one damaged field. Damaged bytes mostly make the whole message invalid.
FIELDS_SPOILED = 600

#: Bytes of the log that are read at once.
READ_BYTES = 1024 * 1024


@contextmanager
def runs(directory: Path) -> Iterator[Runs]:
    """Reads the log of a region, and the zone's runs that follow."""
    with LocalFederation(directory / "federation", plans("manual"), setup=Setup.PLAINTEXT) as federation:
        genuine = export_zone_bundle(federation)
        with region_from_before(federation):
            commits = asyncio.run(_log_of(federation))
        yield Runs(federation, commits, genuine)


class Runs:
    """Runs that a zone sends to its region."""

    def __init__(self, federation: LocalFederation, commits: list[bytes], genuine: bytes) -> None:
        region, zone = federation.plan(REGION), federation.plan(ZONE)
        self._identity = Identity(region.controller, REGION, "1")
        self._peer = zone.controller
        self._signer = read_signing_key(federation, REGION)
        self._zone_key = read_signing_key(federation, ZONE)
        self._root_key = _root_of(federation)
        self._commits = commits
        self._state = self._replayed()
        self.originals = [run.SerializeToString() for run in self._following(genuine)]

    def crafted(self) -> Iterator[bytes]:
        """Returns runs with other names, numbers and signatures than the events were signed with."""
        stranger = Ed25519Signer.generate()
        for original in self.originals:
            run = event_pb2.Run.FromString(original)
            for spoil in (_renamed, _other_lane, _renumbered, _without_last, _event_twice):
                wrong = event_pb2.Run()
                wrong.CopyFrom(run)
                spoil(wrong)
                yield wrong.SerializeToString()
                yield _resealed(wrong, stranger, wrong.seal.key_id)
                yield _resealed(wrong, stranger, stranger.key_id)
            yield _resealed(run, stranger, run.seal.key_id)
            own = event_pb2.Run()
            own.CopyFrom(run)
            own.stream.controller = self._identity.controller
            yield _resealed(own, self._zone_key, self._signer.key_id)
            yield _resealed(own, self._zone_key, self._zone_key.key_id)
        rng = random.Random(len(self.originals))
        for number in range(FIELDS_SPOILED):
            run = event_pb2.Run.FromString(self.originals[number % len(self.originals)])
            _spoil_field(rng, run)
            yield run.SerializeToString()
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        """Compares stream, numbers, events and signature. Unknown fields have no meaning."""
        try:
            return _said(event_pb2.Run.FromString(data)) == _said(event_pb2.Run.FromString(original))
        except DecodeError:
            return False

    def take(self, data: bytes) -> str:
        """Returns the reason, or ACCEPTED if an event took effect."""
        try:
            run = event_pb2.Run.FromString(data)
        except DecodeError:
            return "NO_MESSAGE"
        wall_ms = time.time_ns() // 1_000_000
        clock = HybridClock(self._state.clock)
        proposal = Proposal(self._state, self._identity, clock, self._signer, wall_ms)
        try:
            receipt = proposal.receive(self._peer, run)
        except InvalidWrite:
            return "MALFORMED"
        reason = self._why_refused(run) if receipt is Receipt.QUARANTINED else receipt.value
        before = self.state()
        if not proposal.is_empty:
            built = proposal.build(os.urandom(16), "r1", 1)
            self._state.apply(built.commit.offset, built.commit, built.prepared)
        if self.state() != before:
            return "ACCEPTED"
        if receipt is Receipt.ACCEPTED:
            # The run waits for a key or a record that will never come. The next case needs the stream without it.
            waits = self._state.streams[stream_from_message(run.stream)].waiting_reason
            self._state = self._replayed()
            return f"HELD_{waits}"
        return reason

    def _why_refused(self, run: event_pb2.Run) -> str:
        state, stream = self._state, stream_from_message(run.stream)
        head = StreamHead(state.received(stream), state.chain_hash(stream))
        return check_received_run(self._peer, self._identity.origin, stream, run, head, state, None, wall_ms=0).reason

    def is_genuine(self, original: bytes) -> bool:
        """Applies the run, and restores the state."""
        outcome = self.take(original)
        self._state = self._replayed()
        return outcome == "ACCEPTED"

    def state(self) -> object:
        """Returns what is in effect."""
        state = self._state
        own = self._identity.controller
        return (
            {
                stream: stream_state.applied
                for stream, stream_state in state.streams.items()
                if stream_state.applied and stream.origin.controller != own
            },
            {name: record.SerializeToString() for name, record in state.authority.records.items()},
            sorted(grant.SerializeToString() for grant in state.keys.grants()),
        )

    def resident_mib(self) -> int:
        """Returns the memory of this process."""
        return resident_mib()

    def _replayed(self) -> FederationState:
        state = FederationState(self._identity.controller, Ed25519Verifier(), self._root_key)
        for data in self._commits:
            commit = event_pb2.Commit.FromString(data)
            state.apply(commit.offset, commit)
        return state

    def _following(self, genuine: bytes) -> Iterator[event_pb2.Run]:
        """Returns the first missing run of each of the zone's streams."""
        seen = set()
        for content in BundleReader(BytesIO(genuine), _Believed()).contents():
            for run in content.runs:
                stream = stream_from_message(run.stream)
                if stream not in seen and run.first_sequence == self._state.received(stream) + 1:
                    yield run
                seen.add(stream)


class _Believed:
    """Accepts every file, because this process made it."""

    def verify_signature(self, *_: Any) -> bool:
        return True


async def _log_of(federation: LocalFederation) -> list[bytes]:
    log = EtcdLog(EtcdAccess([federation.etcd_endpoint(REGION)]), federation.log_prefix(REGION))
    await log.open(os.urandom(16))
    commits: list[bytes] = []
    while page := await log.read(len(commits), READ_BYTES):
        commits += [data for _, data in page]
    await log.close()
    return commits


def _root_of(federation: LocalFederation) -> bytes:
    lines = federation.config_path(REGION).read_text().splitlines()
    return bytes.fromhex(next(x.split('"')[1] for x in lines if x.startswith("root_public_key")))


def _said(run: event_pb2.Run) -> object:
    return (
        run.stream.domain,
        run.stream.controller,
        run.stream.incarnation,
        run.stream.lane,
        run.first_sequence,
        list(run.events),
        run.seal.sequence,
        run.seal.chain_hash,
        run.seal.key_id,
        run.seal.signature,
    )


def _spoil_field(rng: random.Random, run: event_pb2.Run) -> None:
    events = list(run.events)
    match rng.randrange(5):
        case 0:
            at = rng.randrange(len(events))
            run.events[at] = mutate(rng, events[at], events)
        case 1:
            run.seal.signature = mutate(rng, run.seal.signature, events)
        case 2:
            run.seal.chain_hash = mutate(rng, run.seal.chain_hash, events)
        case 3:
            run.seal.key_id = _spoiled_text(rng, run.seal.key_id)
        case _:
            run.stream.controller = _spoiled_text(rng, run.stream.controller)


def _spoiled_text(rng: random.Random, text: str) -> str:
    data = text.encode()
    return mutate(rng, data, [data]).decode(errors="replace")


def _renamed(run: event_pb2.Run) -> None:
    run.stream.domain = REGION


def _other_lane(run: event_pb2.Run) -> None:
    is_audit = run.stream.lane == stream_pb2.LANE_AUDIT
    run.stream.lane = stream_pb2.LANE_CONTROL if is_audit else stream_pb2.LANE_AUDIT


def _renumbered(run: event_pb2.Run) -> None:
    run.first_sequence += 1
    run.seal.sequence += 1


def _without_last(run: event_pb2.Run) -> None:
    del run.events[-1]
    run.seal.sequence -= 1


def _event_twice(run: event_pb2.Run) -> None:
    run.events.append(run.events[-1])
    run.seal.sequence += 1


def _resealed(run: event_pb2.Run, signer: Ed25519Signer, key_id: str) -> bytes:
    """Returns the run with a valid chain and signature for its events, under any key id."""
    stream = stream_from_message(run.stream)
    wrong = event_pb2.Run()
    wrong.CopyFrom(run)
    wrong.seal.CopyFrom(seal(signer, stream, run.seal.sequence, extend_chain(chain_start(stream), run.events)))
    wrong.seal.key_id = key_id
    return wrong.SerializeToString()
