"""Stages a node's backlog and checks it. Nothing is applied before the signature at its end is verified.

Each chunk is checked when it arrives: size, hash chain, order, form. A repeated chunk must be identical. The chain
covers reports, not chunks. So after a broken link, the agent continues after the last staged report and may use other
chunks.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.message import DecodeError

from controller.nodelink.reports import ProtocolBroken, check_report
from federation.events.chain import compute_key_id
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import chain_next, chain_start, custody_message, end_message
from souverix.v1 import reconnect_pb2

#: Reports of one replay: as many as an agent keeps. The rest follows in the next replay.
MAX_REPORTS = 4096

#: Bytes of one replay: some thousand reports with their configuration. Multiplied by the number of simultaneous replays
#: (64 by default), it bounds the memory used in a storm.
MAX_BYTES = 4 * 1024 * 1024

#: Bytes of one chunk: the largest report, and room for some small ones.
MAX_CHUNK_BYTES = 512 * 1024

#: Bytes kept of all interrupted replays together. The oldest is dropped first; its node starts again.
MAX_SUSPENDED_BYTES = 64 * 1024 * 1024

#: How long an interrupted replay is kept. A broken link usually comes back within minutes. Later, the backlog has grown
#: anyway.
SUSPENDED_FOR_S = 600.0


#: Length of a chain hash. A longer value in a chunk is cut to this.
HASH_BYTES = 32


class Violation(Exception):
    """The backlog is not what the agent recorded. `reason` is a stable code."""

    def __init__(self, reason: str, evidence: str) -> None:
        super().__init__(f"{reason}: {evidence}")
        self.reason = reason
        self.evidence = evidence


class Staged(NamedTuple):
    """The progress: `reports` reports of `source` are staged, from number `first` on. `head` ends their hash chain."""

    source: str
    first: int
    reports: int
    head: bytes


class Staging:
    """One replay of one node, starting at the report with number `first`."""

    def __init__(self, node: str, source: str, first: int) -> None:
        self.node = node
        self.source = source
        self.first = first
        self.reports: list[bytes] = []
        self.head = chain_start(node, source, first)
        self.size = 0
        self._chunk_heads: list[bytes] = []

    @property
    def staged(self) -> Staged:
        """Returns the progress."""
        return Staged(self.source, self.first, len(self.reports), self.head)

    @property
    def last(self) -> int:
        """Number of the last staged report, or `first - 1` if there is none."""
        return self.first + len(self.reports) - 1

    @property
    def next_chunk(self) -> int:
        """Number of the next expected chunk."""
        return len(self._chunk_heads) + 1

    def take(self, chunk: nodelink_pb2.ReplayChunk) -> bool:
        """Stages a chunk. Returns False if it was staged before. Raises `Violation`."""
        if chunk.number < self.next_chunk:
            if chunk.number and self._chunk_heads[chunk.number - 1] == chunk.chain_hash:
                return False
            raise Violation(
                "CHUNK_REPEATED", f"chunk {chunk.number} was repeated with other content"
            )
        if chunk.number > self.next_chunk:
            raise Violation(
                "CHUNK_MISSING", f"chunk {chunk.number} came where {self.next_chunk} was expected"
            )
        size = sum(map(len, chunk.reports))
        self._check_bounds(chunk, size)
        head = self.head
        for report in chunk.reports:
            head = chain_next(head, report)
        if head != chunk.chain_hash:
            raise Violation(
                "CHAIN_BROKEN",
                f"chunk {chunk.number} leads to {head.hex()[:16]}, and says {chunk.chain_hash.hex()[:16]}",
            )
        self._check_order(chunk)
        self.reports.extend(chunk.reports)
        self.size += size
        self.head = head
        self._chunk_heads.append(head)
        return True

    def check_end(
        self,
        chunk: nodelink_pb2.ReplayChunk,
        token: bytes,
        is_signed: Callable[[bytes, bytes], bool],
    ) -> None:
        """Checks the signature that ends the replay. It covers all staged reports. Raises `Violation`."""
        message = end_message(token, self.last, chunk.remaining_reports, self.head)
        if not is_signed(message, chunk.signature):
            raise Violation(
                "SIGNATURE_INVALID",
                f"the end at report {self.last} is not signed with the node's key over this session",
            )

    def check_custody(self, signature: bytes, is_signed: Callable[[bytes, bytes], bool]) -> None:
        """Checks the agent's signature of a batch that a relay stored for it. Raises `Violation`."""
        if not is_signed(custody_message(self.last, self.head), signature):
            raise Violation(
                "SIGNATURE_INVALID",
                f"the batch of reports {self.first} to {self.last} is not signed with the node's key",
            )

    def _check_bounds(self, chunk: nodelink_pb2.ReplayChunk, size: int) -> None:
        if size > MAX_CHUNK_BYTES:
            raise Violation(
                "OVERSIZED",
                f"chunk {chunk.number} has {size} bytes; {MAX_CHUNK_BYTES} are allowed",
            )
        if (
            len(self.reports) + len(chunk.reports) > MAX_REPORTS
            or self.size + size > MAX_BYTES + MAX_CHUNK_BYTES
        ):
            raise Violation(
                "OVERSIZED",
                f"with chunk {chunk.number} the replay exceeds {MAX_REPORTS} reports or {MAX_BYTES} bytes",
            )
        if not chunk.reports and not chunk.signature:
            raise Violation(
                "CHUNK_EMPTY", f"chunk {chunk.number} has neither reports nor a signature"
            )

    def _check_order(self, chunk: nodelink_pb2.ReplayChunk) -> None:
        for expected, raw in enumerate(chunk.reports, self.last + 1):
            try:
                report = nodelink_pb2.Report.FromString(raw)
            except DecodeError as error:
                raise Violation(
                    "UNDECODABLE", f"report {expected} in chunk {chunk.number} is not a report"
                ) from error
            if report.sequence != expected:
                raise Violation(
                    "SEQUENCE_BROKEN",
                    f"report {report.sequence} stands in chunk {chunk.number} where {expected} is expected",
                )
            try:
                check_report(report, len(raw))
            except ProtocolBroken as error:
                raise Violation("REPORT_INVALID", str(error)) from error


class SuspendedReplays:
    """Interrupted replays, kept for the next links of their nodes. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._by_node: OrderedDict[str, tuple[float, Staging]] = OrderedDict()
        self._size = 0

    def suspend(self, staging: Staging, now_s: float) -> None:
        """Keeps a staging if it holds any reports."""
        self.take(staging.node)
        if staging.reports:
            self._by_node[staging.node] = (now_s, staging)
            self._size += staging.size
        while self._by_node and (self._size > MAX_SUSPENDED_BYTES or self._oldest_s() < now_s):
            self._drop(next(iter(self._by_node)))

    def resume(self, node: str, source: str, first: int, now_s: float) -> Staging:
        """Removes and returns the kept staging of the same replay, or returns a new one."""
        entry = self._by_node.get(node)
        self.take(node)
        if entry is not None and now_s - entry[0] <= SUSPENDED_FOR_S:
            staging = entry[1]
            if (staging.source, staging.first) == (source, first):
                return staging
        return Staging(node, source, first)

    def take(self, node: str) -> None:
        """Drops the kept staging of a node."""
        if node in self._by_node:
            self._drop(node)

    def clear(self) -> None:
        """Drops everything. The next leadership starts again."""
        self._by_node.clear()
        self._size = 0

    def _oldest_s(self) -> float:
        suspended_s, _ = next(iter(self._by_node.values()))
        return suspended_s + SUSPENDED_FOR_S

    def _drop(self, node: str) -> None:
        _, staging = self._by_node.pop(node)
        self._size -= staging.size


def evidence_of(
    before: Staged, chunk: nodelink_pb2.ReplayChunk, public_key: bytes, run: str = ""
) -> reconnect_pb2.BacklogEvidence:
    """Returns the evidence for a refused chunk: hashes and numbers, no reports. `before` is the progress before it."""
    digest, head = hashlib.sha256(), before.head
    for raw in chunk.reports:
        digest.update(raw)
        head = chain_next(head, raw)
    return reconnect_pb2.BacklogEvidence(
        agent_source=before.source,
        run=run,
        key_id=compute_key_id(public_key),
        first_report=before.first,
        reports_staged=before.reports,
        chunk=chunk.number,
        chunk_first_report=chunk.first_sequence,
        chunk_reports=len(chunk.reports),
        chunk_bytes=sum(map(len, chunk.reports)),
        chunk_digest=digest.digest(),
        chain_computed=head,
        chain_claimed=chunk.chain_hash[:HASH_BYTES],
    )
