"""Verifies an export of the audit log offline, with only a root's public key.

It keeps the facts of the control lane and one segment in memory, and the timestamps of the entries of restored
controllers.

The file is read more than once. First its control lane is replayed by the same rules that controllers use for their
logs, until the result no longer changes. This gives the keys, the domains for which they may sign, and the point up to
which each stream is valid. Then each audit event is checked against the hash chain of its stream, and each signed
checkpoint (seal) against these keys. Nothing in the file is trusted before that.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import BinaryIO

from federation.errors import InvalidWrite
from federation.events.chain import chain_start, extend_chain
from federation.events.clock import ms_to_hlc
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.acceptance import PENDING_REASONS, check_run
from federation.rules.bounds import CHAIN_CONFLICT, KnownInvalidations
from federation.rules.root_succession import root_keys_in_chain
from federation.state.audit_gaps import AuditGapFinder
from federation.state.state import FederationState
from federation.writes.receipt import validate_run
from souverix.formats.bundle.errors import BundleRefused, Reason
from souverix.formats.bundle.layout import AUDITORS
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import bundle_pb2, event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1.audit_pb2 import AuditGap

#: Most replays until the control lane must be stable. Each settles what controllers one level further down wrote.
MAX_REPLAYS = 16

#: The replayed state has no controller of its own, so that it treats no event as its own.
_NO_CONTROLLER = ""


class ProofStatus(enum.Enum):
    """What is proved of a stream."""

    #: The whole stream is complete, and signed by keys that lead to the root.
    VERIFIED = "VERIFIED"
    #: A controller above ended the stream, or discarded events. Later events have no effect anywhere.
    VOID_AT_END = "VOID_AT_END"
    #: The events are proved, but the entries of some writes were lost in a restore.
    INCOMPLETE = "INCOMPLETE"
    #: From some event on, it is unknown whether the signer was allowed to sign.
    UNVERIFIED = "UNVERIFIED"
    #: The stream was changed, its beginning is missing, or somebody signed it who was not allowed to.
    BROKEN = "BROKEN"


@dataclass(slots=True)
class StreamReport:
    """What is proved of one stream, and up to which event."""

    stream: StreamId
    status: ProofStatus = ProofStatus.VERIFIED
    #: Number of proved events, counted from the first.
    proved: int = 0
    #: Number of events in the file.
    events: int = 0
    seals: int = 0
    #: The reason for programs, and the place for people. Both are empty if everything is proved.
    reason: str = ""
    where: str = ""

    def stop(self, status: ProofStatus, reason: str, where: str) -> None:
        """Records the first problem. Later events are only counted."""
        if self.status is ProofStatus.VERIFIED:
            self.status, self.reason, self.where = status, reason, where


@dataclass(slots=True)
class AuditReport:
    """The result of a verification."""

    manifest: bundle_pb2.Manifest
    streams: list[StreamReport]
    #: Known domains that have no audit stream in the file.
    uncovered: list[str] = field(default_factory=list)
    #: Writes of the control lane whose entries were lost. The file has no other writes.
    gaps: list[AuditGap] = field(default_factory=list)

    @property
    def first_fault(self) -> StreamReport | None:
        """The first broken or unproved stream, control lane before audit lane; None if there is none."""
        bad = (ProofStatus.BROKEN, ProofStatus.UNVERIFIED)
        return next((each for each in self.streams if each.status in bad), None)


@dataclass(slots=True)
class _Claim:
    """The claimed signer of a file. It is stored until the keys are known that verify it."""

    controller: str = ""
    key_id: str = ""
    message: bytes = b""
    signature: bytes = b""

    def verify_signature(
        self, controller: str, key_id: str, message: bytes, signature: bytes
    ) -> bool:
        """Stores the claim and accepts it for now."""
        self.controller, self.key_id = controller, key_id
        self.message, self.signature = message, signature
        return True

    def check(self, state: FederationState, domain: str) -> None:
        """Verifies the signature, for a controller of `domain`. Raises `BundleRefused`."""
        key = state.keys.public_key(self.controller, self.key_id)
        if key is None:
            raise BundleRefused(
                Reason.KEY_UNKNOWN,
                f"{self.controller[:63]!r} signed the file by a key that nobody granted it",
            )
        if domain not in state.keys.domains_of_key(self.controller, self.key_id):
            raise BundleRefused(
                Reason.KEY_UNKNOWN, f"{self.controller} serves no domain {domain[:63]!r}"
            )
        if not state.keys.verifier.verify(key, self.message, self.signature):
            raise BundleRefused(
                Reason.SIGNATURE_INVALID, f"{self.controller} did not sign this file"
            )


class _ChainChecker:
    """Checks the numbers and hash chains of streams, from their first event."""

    def __init__(self) -> None:
        self.reports: dict[StreamId, StreamReport] = {}
        self._heads: dict[StreamId, tuple[int, bytes]] = {}

    def check(self, stream: StreamId, run: event_pb2.Run) -> bytes | None:
        """Counts a run of events.

        Returns the chain hash before it, or None if the stream is not complete up to its end.
        """
        report = self.reports.setdefault(stream, StreamReport(stream))
        report.events += len(run.events)
        report.seals += 1
        if report.status is not ProofStatus.VERIFIED:
            return None
        last, chain_hash = self._heads.get(stream) or (0, chain_start(stream))
        where = f"events {run.first_sequence} to {run.seal.sequence}"
        if run.first_sequence != last + 1:
            report.stop(
                ProofStatus.BROKEN,
                "GAP",
                f"events {last + 1} to {run.first_sequence - 1} are missing",
            )
        elif extend_chain(chain_hash, run.events) != run.seal.chain_hash:
            report.stop(ProofStatus.BROKEN, "CHAIN_MISMATCH", where)
        self._heads[stream] = (run.seal.sequence, run.seal.chain_hash)
        return chain_hash if report.status is ProofStatus.VERIFIED else None


def verify_audit(
    file: BinaryIO, root_key: bytes, advance: Callable[[int], None] = lambda events: None
) -> AuditReport:
    """Reads an export to its end, more than once, and returns what it proves.

    `root_key` is any root of the export's chain of roots, or the only root if there was no other. `advance` is called
    with the number of events read.

    Raises `BundleRefused` if the file is damaged, truncated or not an export of an audit log, if the controller that it
    names did not sign it, or if it belongs to another root.
    """
    claim = _Claim()
    reader = BundleReader(file, claim)
    manifest = reader.manifest
    if manifest.audience != AUDITORS or manifest.volumes != 1:
        raise BundleRefused(
            Reason.NOT_AN_AUDIT,
            "the file is a bundle for a controller; an export of the audit log is made by souverixctl audit export",
        )
    if manifest.root_chain and root_key not in root_keys_in_chain(manifest.root_chain):
        raise BundleRefused(
            Reason.ROOT_UNKNOWN,
            "this key is none of the roots that the file names; is it the key of another federation?",
        )
    state, control = _replay_control(reader, root_key)
    if not state.authority.records:
        raise BundleRefused(
            Reason.ROOT_UNKNOWN,
            "nothing in the file was begun by the root of this key; is it the key of another federation?",
        )
    claim.check(state, manifest.exporter_domain)
    audit = _ChainChecker()
    origins = (stream.origin for stream, _ in _runs(reader, Lane.CONTROL, Lane.AUDIT))
    gap_finder = AuditGapFinder(state, manifest.exporter_domain, origins)
    for stream, run in _runs(reader, Lane.CONTROL, Lane.AUDIT):
        gap_finder.add(stream, run)
        if stream.lane is Lane.CONTROL:
            continue
        before = audit.check(stream, run)
        if before is not None:
            _check_run(state, audit.reports[stream], run, before)
        advance(len(run.events))
    uncovered = sorted(set(state.authority.records) - {stream.domain for stream in audit.reports})
    gaps = gap_finder.gaps()
    for stream, gap in gaps.items():
        report = audit.reports.setdefault(stream, StreamReport(stream))
        report.stop(ProofStatus.INCOMPLETE, "ENTRIES_LOST", f"gap {gap.id}")
    reports = [*control, *(audit.reports[stream] for stream in sorted(audit.reports))]
    return AuditReport(manifest, reports, uncovered, list(gaps.values()))


def _replay_control(
    reader: BundleReader, root_key: bytes
) -> tuple[FederationState, list[StreamReport]]:
    """Replays the control lane like a controller.

    Returns the state, and a report for each stream. Raises `BundleRefused`.
    """
    known_invalidations: KnownInvalidations | None = None
    create_ms = reader.manifest.create_time.ToMilliseconds()
    for _ in range(MAX_REPLAYS):
        chain = reader.manifest.root_chain
        state = FederationState(
            _NO_CONTROLLER, Ed25519Verifier(), root_key, known_invalidations, chain
        )
        checker = _ChainChecker()
        for stream, run in _runs(reader, Lane.CONTROL):
            if checker.check(stream, run) is not None:
                commit = event_pb2.Commit(
                    offset=state.next_offset,
                    runs=[run],
                    time_ms=create_ms,
                    clock=ms_to_hlc(create_ms),
                )
                state.apply(state.next_offset, commit)
        if state.validity.is_final:
            for stream in checker.reports:
                _report_control(state, checker.reports[stream])
            return state, [checker.reports[stream] for stream in sorted(checker.reports)]
        known_invalidations = state.validity.to_preload()
    raise BundleRefused(
        Reason.MALFORMED, "the file's statements on keys keep invalidating each other"
    )


def _report_control(state: FederationState, report: StreamReport) -> None:
    stream_state = state.streams.get(report.stream)
    if stream_state is None:
        return
    report.proved = stream_state.applied
    if stream_state.applied == stream_state.received:
        return
    where = f"from event {stream_state.applied + 1} on"
    if not stream_state.waiting:
        report.stop(ProofStatus.VOID_AT_END, stream_state.quarantine_reason, where)
    elif stream_state.quarantine_reason:
        report.stop(ProofStatus.BROKEN, stream_state.quarantine_reason, where)
    else:
        report.stop(ProofStatus.UNVERIFIED, stream_state.waiting_reason, where)


def _check_run(
    state: FederationState, report: StreamReport, run: event_pb2.Run, before: bytes
) -> None:
    """Checks a complete run of events against the keys, and against decisions on its stream.

    `before` is the chain hash before the run.
    """
    stream, last = report.stream, run.seal.sequence
    where = f"events {run.first_sequence} to {last}"
    limit = state.limit(stream)
    if limit is not None and last >= limit.last:
        counting = run.events[: max(0, limit.last - run.first_sequence + 1)]
        if limit.chain_hash and counting and extend_chain(before, counting) != limit.chain_hash:
            report.stop(ProofStatus.BROKEN, CHAIN_CONFLICT, where)
            return
        if last > limit.last:
            # The controller that ended the stream vouches for the events up to the limit.
            report.proved = max(report.proved, limit.last if counting else 0)
            report.stop(ProofStatus.VOID_AT_END, limit.reason, f"from event {limit.last + 1} on")
            return
    reason = check_run(
        stream, run.seal, None, run.first_sequence, state.keys, state.authority, verified=False
    )
    if not reason:
        report.proved = last
        return
    for decision in state.validity.bounds.decisions(stream):
        if (
            decision.first <= run.first_sequence
            and last <= decision.last
            and (last < decision.last or decision.chain_hash == run.seal.chain_hash)
        ):
            if decision.discards:
                report.stop(ProofStatus.VOID_AT_END, "DISCARDED", where)
            else:
                report.proved = last
            return
    report.stop(
        ProofStatus.UNVERIFIED if reason in PENDING_REASONS else ProofStatus.BROKEN, reason, where
    )


def _runs(reader: BundleReader, *lanes: Lane) -> Iterator[tuple[StreamId, event_pb2.Run]]:
    """The runs of events of some lanes. Raises `BundleRefused`."""
    for content in reader.contents():
        for run in content.runs:
            try:
                stream = stream_from_message(run.stream)
                validate_run(stream, run)
            except InvalidWrite as error:
                raise BundleRefused(Reason.MALFORMED, str(error)) from error
            if stream.lane in lanes:
                yield stream, run
