"""Verifies an audit log export offline, using only a root public key.

Invariant: nothing in the file is trusted unless a chain of signatures leads to it from the root key.

1. Replay the control lane with the rules that controllers apply to their own logs, until the result is stable. This
   yields the signing keys, the domains each key may sign for, and the last valid event of each stream.
2. Check every audit event against its stream's hash chain, and every batch signature against those keys.

Example: the root key signs the genesis of `global`, and `global` grants a key to `zone-a`. If event 12 of zone-a's
audit stream was edited, and the signatures are at events 10 and 20, the stream is reported as BROKEN with 10 verified
events.

Memory use is limited to the control lane state, one segment, and the entry timestamps of restored controllers. The
design is specific to Souverix.
"""

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import BinaryIO

from federation.errors import InvalidWrite
from federation.events.chain import chain_start, extend_chain
from federation.events.clock import ms_to_hlc
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.acceptance import PENDING_REASONS, check_batch
from federation.rules.restrictions import CHAIN_CONFLICT, KnownInvalidations
from federation.rules.root_key_rotation import root_keys_in_chain
from federation.state.audit_gaps import AuditGapFinder
from federation.state.state import FederationState
from federation.writes.receive import validate_batch
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import AUDITORS
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import bundle_pb2, event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1.audit_pb2 import AuditGap

#: Maximum number of control lane replays. Each replay resolves the writes of one more level of the domain tree.
MAX_REPLAYS = 16

#: The replayed state has no local controller, so no event is treated as locally written.
_NO_CONTROLLER = ""


class ProofStatus(enum.Enum):
    """The verification result of an event stream."""

    #: The stream is complete and signed by keys that chain to the root.
    VERIFIED = "VERIFIED"
    #: An upstream controller closed the stream or discarded events. Later events have no effect on any controller.
    VOID_AT_END = "VOID_AT_END"
    #: The events are verified, but the audit entries of some writes were lost in a restore.
    INCOMPLETE = "INCOMPLETE"
    #: Starting at some event, the signer's authorization cannot be established.
    UNVERIFIED = "UNVERIFIED"
    #: The stream was modified, is missing events, or was signed by an unauthorized key.
    BROKEN = "BROKEN"


@dataclass(slots=True)
class StreamReport:
    """The verification result of one stream, and how many of its events were verified."""

    stream: StreamId
    status: ProofStatus = ProofStatus.VERIFIED
    #: Number of verified events, counted from the start of the stream.
    verified_events: int = 0
    #: Number of events in the file.
    events: int = 0
    signatures: int = 0
    #: Machine-readable reason and human-readable location of the first problem. Both are empty if there is none.
    reason: str = ""
    where: str = ""

    def record_problem(self, status: ProofStatus, reason: str, location: str) -> None:
        """Records the first problem. Later events are only counted."""
        if self.status is ProofStatus.VERIFIED:
            self.status, self.reason, self.where = status, reason, location


@dataclass(slots=True)
class AuditReport:
    """The result of a verification."""

    manifest: bundle_pb2.Manifest
    streams: list[StreamReport]
    #: Known domains that have no audit stream in the file.
    uncovered: list[str] = field(default_factory=list)
    #: Control lane writes whose audit entries were lost. An export contains no writes from other lanes.
    gaps: list[AuditGap] = field(default_factory=list)

    @property
    def first_failure(self) -> StreamReport | None:
        """The first broken or unverified stream, or None. Control streams precede audit streams."""
        failure_statuses = (ProofStatus.BROKEN, ProofStatus.UNVERIFIED)
        return next((report for report in self.streams if report.status in failure_statuses), None)


@dataclass(slots=True)
class _DeferredSignature:
    """The file's signature, stored until the replay has established the keys needed to verify it."""

    controller: str = ""
    key_id: str = ""
    message: bytes = b""
    signature: bytes = b""

    def verify_signature(self, controller: str, key_id: str, message: bytes, signature: bytes) -> bool:
        """Stores the signature and accepts it provisionally."""
        self.controller, self.key_id = controller, key_id
        self.message, self.signature = message, signature
        return True

    def check(self, state: FederationState, domain: str) -> None:
        """Verifies that a controller of `domain` created the signature. Raises `InvalidBundle`."""
        key = state.keys.public_key(self.controller, self.key_id)
        if key is None:
            raise InvalidBundle(
                BundleErrorReason.KEY_UNKNOWN,
                f"the file is signed with a key that was never granted to controller {self.controller[:63]!r}",
            )
        if domain not in state.keys.find_domains_of_key(self.controller, self.key_id):
            raise InvalidBundle(
                BundleErrorReason.KEY_UNKNOWN, f"{self.controller} does not serve domain {domain[:63]!r}"
            )
        if not state.keys.verifier.verify(key, self.message, self.signature):
            raise InvalidBundle(
                BundleErrorReason.SIGNATURE_INVALID, f"the file does not have a valid signature from {self.controller}"
            )


class _ChainChecker:
    """Checks the sequence numbers and hash chain of each stream, starting at its first event."""

    def __init__(self) -> None:
        self.reports: dict[StreamId, StreamReport] = {}
        self._heads: dict[StreamId, tuple[int, bytes]] = {}

    def check(self, stream: StreamId, batch: event_pb2.EventBatch) -> bytes | None:
        """Checks an event batch and adds it to the stream's report.

        Returns the chain hash that precedes the batch, or None if this batch or an earlier one failed verification.
        """
        report = self.reports.setdefault(stream, StreamReport(stream))
        report.events += len(batch.events)
        report.signatures += 1
        if report.status is not ProofStatus.VERIFIED:
            return None
        last_sequence, chain_hash = self._heads.get(stream) or (0, chain_start(stream))
        location = f"events {batch.first_sequence} to {batch.signature.sequence}"
        if batch.first_sequence != last_sequence + 1:
            report.record_problem(
                ProofStatus.BROKEN, "GAP", f"events {last_sequence + 1} to {batch.first_sequence - 1} are missing"
            )
        elif extend_chain(chain_hash, batch.events) != batch.signature.chain_hash:
            report.record_problem(ProofStatus.BROKEN, "CHAIN_MISMATCH", location)
        self._heads[stream] = (batch.signature.sequence, batch.signature.chain_hash)
        return chain_hash if report.status is ProofStatus.VERIFIED else None


def verify_audit(
    file: BinaryIO, root_key: bytes, on_progress: Callable[[int], None] = lambda events: None
) -> AuditReport:
    """Verifies an audit log export in several passes and returns the result for each stream.

    Args:
        file: The export. Must be seekable.
        root_key: The public key of any current or former root in the export's root chain.
        on_progress: Progress callback, called with the number of events just read.

    Raises:
        InvalidBundle: If the file is corrupt, truncated, not an audit log export, not signed by its stated exporter, or
            from a federation with a different root.
    """
    signature = _DeferredSignature()
    reader = BundleReader(file, signature)
    manifest = reader.manifest
    if manifest.audience != AUDITORS or manifest.volumes != 1:
        raise InvalidBundle(
            BundleErrorReason.NOT_AN_AUDIT,
            "the file is a sync bundle, not an audit log export; create an export with `souverixctl audit export`",
        )
    if manifest.root_chain and root_key not in root_keys_in_chain(manifest.root_chain):
        raise InvalidBundle(
            BundleErrorReason.ROOT_UNKNOWN,
            "the key is not in the file's root chain; it may belong to another federation",
        )
    state, control_reports = _replay_control(reader, root_key)
    if not state.authority.records:
        raise InvalidBundle(
            BundleErrorReason.ROOT_UNKNOWN,
            "the file contains no genesis record signed by this root key; the key may belong to another federation",
        )
    signature.check(state, manifest.exporter_domain)
    checker = _ChainChecker()
    origins = (stream.origin for stream, _ in _read_batches(reader, Lane.CONTROL, Lane.AUDIT))
    gap_finder = AuditGapFinder(state, manifest.exporter_domain, origins)
    for stream, batch in _read_batches(reader, Lane.CONTROL, Lane.AUDIT):
        gap_finder.add(stream, batch)
        if stream.lane is Lane.CONTROL:
            continue
        previous_hash = checker.check(stream, batch)
        if previous_hash is not None:
            _check_batch(state, checker.reports[stream], batch, previous_hash)
        on_progress(len(batch.events))
    uncovered_domains = sorted(set(state.authority.records) - {stream.domain for stream in checker.reports})
    gaps = gap_finder.gaps()
    for stream, gap in gaps.items():
        report = checker.reports.setdefault(stream, StreamReport(stream))
        report.record_problem(ProofStatus.INCOMPLETE, "ENTRIES_LOST", f"gap {gap.id}")
    reports = [*control_reports, *(checker.reports[stream] for stream in sorted(checker.reports))]
    return AuditReport(manifest, reports, uncovered_domains, list(gaps.values()))


def _replay_control(reader: BundleReader, root_key: bytes) -> tuple[FederationState, list[StreamReport]]:
    """Replays the control lane as a controller would.

    Returns the resulting state and a report for each stream. Raises `InvalidBundle`.
    """
    known_invalidations: KnownInvalidations | None = None
    create_ms = reader.manifest.create_time.ToMilliseconds()
    for _ in range(MAX_REPLAYS):
        chain = reader.manifest.root_chain
        state = FederationState(_NO_CONTROLLER, Ed25519Verifier(), root_key, known_invalidations, chain)
        checker = _ChainChecker()
        for stream, batch in _read_batches(reader, Lane.CONTROL):
            if checker.check(stream, batch) is not None:
                commit = event_pb2.Commit(
                    offset=state.next_offset, batches=[batch], time_ms=create_ms, clock=ms_to_hlc(create_ms)
                )
                state.apply(state.next_offset, commit)
        if state.validity.is_final:
            for stream in checker.reports:
                _report_control(state, checker.reports[stream])
            return state, [checker.reports[stream] for stream in sorted(checker.reports)]
        known_invalidations = state.validity.invalidations_to_preload()
    raise InvalidBundle(
        BundleErrorReason.MALFORMED,
        "failed to determine the valid signing keys: key records in the file invalidate each other",
    )


def _report_control(state: FederationState, report: StreamReport) -> None:
    """Records how many events of a control stream the replay applied, and why any others were not applied."""
    stream_state = state.streams.get(report.stream)
    if stream_state is None:
        return
    report.verified_events = stream_state.applied
    if stream_state.applied == stream_state.received:
        return
    location = f"from event {stream_state.applied + 1} on"
    if not stream_state.waiting:
        report.record_problem(ProofStatus.VOID_AT_END, stream_state.quarantine_reason, location)
    elif stream_state.quarantine_reason:
        report.record_problem(ProofStatus.BROKEN, stream_state.quarantine_reason, location)
    else:
        report.record_problem(ProofStatus.UNVERIFIED, stream_state.waiting_reason, location)


def _check_batch(
    state: FederationState, report: StreamReport, batch: event_pb2.EventBatch, previous_hash: bytes
) -> None:
    """Checks an intact event batch against the signing keys and any upstream decisions about its stream."""
    stream, last_sequence = report.stream, batch.signature.sequence
    location = f"events {batch.first_sequence} to {last_sequence}"
    limit = state.limit(stream)
    if limit is not None and last_sequence >= limit.last:
        valid_events = batch.events[: max(0, limit.last - batch.first_sequence + 1)]
        if limit.chain_hash and valid_events and extend_chain(previous_hash, valid_events) != limit.chain_hash:
            report.record_problem(ProofStatus.BROKEN, CHAIN_CONFLICT, location)
            return
        if last_sequence > limit.last:
            # The controller that closed the stream endorses the events up to the limit.
            report.verified_events = max(report.verified_events, limit.last if valid_events else 0)
            report.record_problem(ProofStatus.VOID_AT_END, limit.reason, f"from event {limit.last + 1} on")
            return
    reason = check_batch(stream, batch.signature, None, state.keys, state.authority, verified=False)
    if not reason:
        report.verified_events = last_sequence
        return
    for decision in state.validity.restrictions.decisions(stream):
        if (
            decision.first <= batch.first_sequence
            and last_sequence <= decision.last
            and (last_sequence < decision.last or decision.chain_hash == batch.signature.chain_hash)
        ):
            if decision.discards:
                report.record_problem(ProofStatus.VOID_AT_END, "DISCARDED", location)
            else:
                report.verified_events = last_sequence
            return
    report.record_problem(ProofStatus.UNVERIFIED if reason in PENDING_REASONS else ProofStatus.BROKEN, reason, location)


def _read_batches(reader: BundleReader, *lanes: Lane) -> Iterator[tuple[StreamId, event_pb2.EventBatch]]:
    """Yields the event batches of the given lanes. Raises `InvalidBundle`."""
    for content in reader.contents():
        for batch in content.batches:
            try:
                stream = stream_from_message(batch.stream)
                validate_batch(stream, batch)
            except InvalidWrite as error:
                raise InvalidBundle(BundleErrorReason.MALFORMED, str(error)) from error
            if stream.lane in lanes:
                yield stream, batch
