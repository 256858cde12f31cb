"""Verifies a log: its hash chain, the hash chain of each stream, and every signature (seal).

It trusts only the keys.

It keeps one small record per stream, and the timestamps of the audit entries of restored controllers. Verification
continues after a fault, and reports the first fault of each stream.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from controller.eventlog.port import EMPTY_HASH, hash_after
from controller.pki.signing_keys import SigningKeys
from federation.errors import InvalidWrite
from federation.events.chain import REMOVED, chain_start, matches_seal, seal_message
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.audit_gaps import AuditGapFinder
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import audit_pb2


@dataclass(slots=True)
class _Check:
    """Progress of the verification of one stream, and the expected end result."""

    received: int
    final_hash: bytes
    chain_hash: bytes
    sequence: int = 0
    events: int = 0
    removed_events: int = 0
    seals: int = 0
    error: str = ""

    def record_fault(self, fault: str) -> None:
        """Records a fault. Only the first one is kept."""
        self.error = self.error or fault


class Verification:
    """One pass over the log, from its beginning to where it ended when the verification started."""

    def __init__(
        self,
        state: FederationState,
        signer: SigningKeys,
        verifier: Ed25519Verifier,
        is_wanted: Callable[[StreamId], bool],
        gap_finder: AuditGapFinder,
    ) -> None:
        self.end = state.next_offset
        self.next_offset = 0
        #: Hash of the commits read so far. None: it cannot be computed, because the last one lacks old events.
        self.log_hash: bytes | None = EMPTY_HASH
        self.log_fault = ""
        self._state = state
        self._signer = signer
        self._verifier = verifier
        self._is_wanted = is_wanted
        self._gap_finder = gap_finder
        self._checks = {
            stream: _Check(stream_state.received, stream_state.chain_hash, chain_start(stream))
            for stream, stream_state in state.streams.items()
            if is_wanted(stream)
        }

    def joins(self, hash_before: bytes | None) -> None:
        """Compares the hash stored before the next commit, if it is known, with that of the commits read so far."""
        if self.log_hash is None or hash_before is None:
            self.log_hash = hash_before
        elif hash_before != self.log_hash:
            self.record_fault(
                f"the hash kept before offset {self.next_offset} is not that of the commits before it: one was changed"
            )
            self.log_hash = hash_before

    def record_fault(self, fault: str) -> None:
        """Records a fault of the log itself. Only the first one is kept."""
        self.log_fault = self.log_fault or fault

    def take(self, offset: int, data: bytes) -> Iterator[None]:
        """Checks the next commit. Yields after each run of events, so that the caller can let other tasks run."""
        if self.log_hash is not None:
            self.log_hash = hash_after(self.log_hash, data)
        self.next_offset = offset + 1
        try:
            commit = event_pb2.Commit.FromString(data)
        except DecodeError:
            self.record_fault(f"commit {offset} is not readable")
            return
        if not commit.commit_id:
            self.log_hash = None
        if commit.offset != offset:
            self.record_fault(f"commit {offset} says that it is commit {commit.offset}")
        for run in self._state.validity.truncations.filter_commit(commit).runs:
            try:
                stream = stream_from_message(run.stream)
            except InvalidWrite as error:
                self.record_fault(f"commit {offset} holds a run of no stream: {error}")
                continue
            self._gap_finder.add(stream, run)
            check = self._checks.get(stream)
            if check is not None:
                self._check_run(stream, check, run, offset)
            elif self._is_wanted(stream):
                self.record_fault(
                    f"commit {offset} holds a run of {_format_stream(stream)}, which was never taken in"
                )
            yield

    def verdicts(self) -> list[audit_pb2.StreamVerdict]:
        """Returns the verdicts on all streams, in order."""
        gaps = self._gap_finder.gaps()
        for stream in filter(self._is_wanted, gaps):
            self._checks.setdefault(stream, _Check(0, b"", b""))  # All of its entries may be lost.
        results = []
        for stream, check in sorted(self._checks.items()):
            if check.sequence < check.received:
                check.record_fault(
                    f"events {check.sequence + 1} to {check.received} could not be read from the log"
                )
            elif check.chain_hash != check.final_hash:
                check.record_fault(
                    "the log holds another history than the one this controller took in"
                )
            results.append(
                audit_pb2.StreamVerdict(
                    stream=stream_to_message(stream),
                    events=check.events,
                    removed_events=check.removed_events,
                    seals=check.seals,
                    intact=not check.error and stream not in gaps,
                    gap=gaps.get(stream),
                    error=check.error,
                )
            )
        return results

    def _check_run(self, stream: StreamId, check: _Check, run: event_pb2.Run, offset: int) -> None:
        last = run.first_sequence + len(run.events) - 1
        where = f"events {run.first_sequence} to {last} (commit {offset})"
        if run.first_sequence != check.sequence + 1:
            check.record_fault(f"{where} follow event {check.sequence}: the numbers are not dense")
        if run.seal.sequence != last:
            check.record_fault(f"{where}: the seal is of event {run.seal.sequence}")
        if not matches_seal(check.chain_hash, run):
            check.record_fault(
                f"{where}: the chain hash is not the sealed one; an event was changed"
            )
        fault = self._seal_fault(stream, run.seal)
        if fault:
            check.record_fault(f"{where}: {fault}")
        # Continue from the signed hash, so that one changed event does not make all later runs fail.
        check.chain_hash = run.seal.chain_hash
        check.sequence = last
        removed = sum(event == REMOVED for event in run.events)
        check.events += len(run.events) - removed
        check.removed_events += removed
        check.seals += 1

    def _seal_fault(self, stream: StreamId, seal: event_pb2.Seal) -> str:
        controller = stream.origin.controller
        key = self._state.keys.public_key(controller, seal.key_id)
        if controller == self._state.controller and seal.key_id == self._signer.key_id:
            # A controller knows its own key before its parent's grant of the key arrives.
            key = self._signer.public_key
        if key is None:
            return f"key {seal.key_id} of {controller}, which sealed them, is not known here"
        message = seal_message(stream, seal.sequence, seal.chain_hash)
        if not self._verifier.verify(key, message, seal.signature):
            return f"the seal is not good under key {seal.key_id} of {controller}"
        return ""


def _format_stream(stream: StreamId) -> str:
    origin = stream.origin
    return (
        f"{stream.domain} by {origin.controller}#{origin.incarnation}, {stream.lane.name.lower()}"
    )
