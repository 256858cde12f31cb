"""Verifies an event log: the commit hash chain, each event stream's hash chain, and every signature.

Only the signing keys are trusted. Memory use is limited to a small record per stream, plus the audit timestamps of
restored controllers. Verification continues after an error, and reports the first error in each stream.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from controller.eventlog.port import EMPTY_HASH, hash_after
from controller.pki.signing_keys import SigningKeys
from federation.errors import InvalidWrite
from federation.events.chain import chain_start, is_pruned, matches_signature, signature_message
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.audit_gaps import AuditGapFinder
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import audit_pb2


@dataclass(slots=True)
class _StreamCheck:
    """The verification progress and expected final state of one event stream."""

    received: int
    final_hash: bytes
    chain_hash: bytes
    sequence: int = 0
    events: int = 0
    removed_events: int = 0
    signatures: int = 0
    error: str = ""

    def record_error(self, error: str) -> None:
        """Records an error unless the stream already has one."""
        self.error = self.error or error


class LogVerification:
    """A verification pass over all commits that were in the log when the pass started."""

    def __init__(
        self,
        state: FederationState,
        signer: SigningKeys,
        verifier: Ed25519Verifier,
        is_wanted: Callable[[StreamId], bool],
        gap_finder: AuditGapFinder,
    ) -> None:
        self.end_offset = state.next_offset
        self.next_offset = 0
        #: The running hash of the commits read so far, or None if the last commit has been pruned.
        self.log_hash: bytes | None = EMPTY_HASH
        self.log_error = ""
        self._state = state
        self._signer = signer
        self._verifier = verifier
        self._is_wanted = is_wanted
        self._gap_finder = gap_finder
        self._checks = {
            stream: _StreamCheck(stream_state.received, stream_state.chain_hash, chain_start(stream))
            for stream, stream_state in state.streams.items()
            if is_wanted(stream)
        }

    def check_stored_hash(self, hash_before: bytes | None) -> None:
        """Compares the running hash with the hash stored before the next commit, if both are known."""
        if self.log_hash is None or hash_before is None:
            self.log_hash = hash_before
        elif hash_before != self.log_hash:
            self.record_error(
                f"the hash stored before offset {self.next_offset} does not match the preceding "
                "commits; a commit was modified"
            )
            self.log_hash = hash_before

    def record_error(self, error: str) -> None:
        """Records an error in the log itself. Only the first error is retained."""
        self.log_error = self.log_error or error

    def verify_commit(self, offset: int, data: bytes) -> Iterator[None]:
        """Verifies the next commit. Yields after each event batch so that the caller can let other tasks run."""
        if self.log_hash is not None:
            self.log_hash = hash_after(self.log_hash, data)
        self.next_offset = offset + 1
        try:
            commit = event_pb2.Commit.FromString(data)
        except DecodeError:
            self.record_error(f"commit {offset} cannot be decoded")
            return
        if not commit.commit_id:
            self.log_hash = None
        if commit.offset != offset:
            self.record_error(f"the commit at offset {offset} claims to be at offset {commit.offset}")
        for batch in self._state.validity.truncations.filter_commit(commit).batches:
            try:
                stream = stream_from_message(batch.stream)
            except InvalidWrite as error:
                self.record_error(f"commit {offset} contains events with an invalid stream ID: {error}")
                continue
            self._gap_finder.add(stream, batch)
            check = self._checks.get(stream)
            if check is not None:
                self._check_batch(stream, check, batch, offset)
            elif self._is_wanted(stream):
                self.record_error(f"commit {offset} contains events from an unknown stream: {_format_stream(stream)}")
            yield

    def verdicts(self) -> list[audit_pb2.StreamVerdict]:
        """Returns the verdict for each stream, sorted by stream ID."""
        gaps = self._gap_finder.gaps()
        for stream in filter(self._is_wanted, gaps):
            # The stream may have lost all its entries.
            self._checks.setdefault(stream, _StreamCheck(0, b"", b""))
        results = []
        for stream, check in sorted(self._checks.items()):
            if check.sequence < check.received:
                check.record_error(f"events {check.sequence + 1} to {check.received} could not be read from the log")
            elif check.chain_hash != check.final_hash:
                check.record_error("the stored events differ from the events that this controller received")
            results.append(
                audit_pb2.StreamVerdict(
                    stream=stream_to_message(stream),
                    events=check.events,
                    removed_events=check.removed_events,
                    signatures=check.signatures,
                    intact=not check.error and stream not in gaps,
                    gap=gaps.get(stream),
                    error=check.error,
                )
            )
        return results

    def _check_batch(self, stream: StreamId, check: _StreamCheck, batch: event_pb2.EventBatch, offset: int) -> None:
        """Verifies the sequence numbers, hash chain and signature of a signed batch of events."""
        last_sequence = batch.first_sequence + len(batch.events) - 1
        location = f"events {batch.first_sequence} to {last_sequence} (commit {offset})"
        if batch.first_sequence != check.sequence + 1:
            check.record_error(f"{location} follow event {check.sequence}: sequence numbers are not contiguous")
        if batch.signature.sequence != last_sequence:
            check.record_error(f"{location}: the signature is for event {batch.signature.sequence}")
        if not matches_signature(check.chain_hash, batch):
            check.record_error(f"{location}: the chain hash does not match the signed hash; an event was modified")
        signature_error = self._find_signature_error(stream, batch.signature)
        if signature_error:
            check.record_error(f"{location}: {signature_error}")
        # Continue from the signed hash, so that one changed event does not make all later batches fail.
        check.chain_hash = batch.signature.chain_hash
        check.sequence = last_sequence
        removed_count = sum(map(is_pruned, batch.events))
        check.events += len(batch.events) - removed_count
        check.removed_events += removed_count
        check.signatures += 1

    def _find_signature_error(self, stream: StreamId, signature: event_pb2.BatchSignature) -> str:
        """Returns why an event batch's signature is invalid, or an empty string if it is valid."""
        controller = stream.origin.controller
        key = self._state.keys.public_key(controller, signature.key_id)
        if controller == self._state.controller and signature.key_id == self._signer.key_id:
            # The controller's own key can be used before the parent's key grant has arrived.
            key = self._signer.public_key
        if key is None:
            return f"signed with unknown key {signature.key_id} of {controller}"
        message = signature_message(stream, signature.sequence, signature.chain_hash)
        if not self._verifier.verify(key, message, signature.value):
            return f"invalid signature for key {signature.key_id} of {controller}"
        return ""


def _format_stream(stream: StreamId) -> str:
    origin = stream.origin
    return f"{stream.domain} by {origin.controller}#{origin.incarnation}, {stream.lane.name.lower()}"
