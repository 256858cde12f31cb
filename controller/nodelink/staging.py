"""Stages and verifies a node's report backlog.

Invariant: no report is applied until the signature at the end of the replay is verified. Each chunk's size, hash chain,
order and format are checked on arrival. A repeated chunk must have the same chain hash.

The hash chain covers reports rather than chunks. For example, if the link breaks after reports 1 to 40 are staged, the
agent resumes at report 41 and is free to choose different chunk boundaries. This design is specific to Souverix.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.message import DecodeError

from controller.nodelink.reports import LinkProtocolError, check_report
from federation.events.chain import compute_key_id
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import chain_next, chain_start, custody_message, replay_end_message
from souverix.v1 import reconnect_pb2

#: Maximum number of reports per replay, equal to an agent's buffer size. Any remainder follows in another replay.
MAX_REPORTS = 4096

#: Maximum size of a replay, enough for a few thousand reports. Multiplied by the number of concurrent replays (64 by
#: default), this limits memory use during a reconnect storm.
MAX_BYTES = 4 * 1024 * 1024

#: Maximum chunk size. Fits the largest report plus several small reports.
MAX_CHUNK_BYTES = 512 * 1024

#: Maximum total size of interrupted replays. The oldest replay is evicted first, and must then start over.
MAX_SUSPENDED_BYTES = 64 * 1024 * 1024

#: How long an interrupted replay is retained. A broken link usually recovers within minutes.
SUSPENDED_TTL_S = 600.0


#: Length of a chain hash. Longer values are truncated when they are stored as evidence.
HASH_BYTES = 32


class BacklogViolation(Exception):
    """Raised when a backlog fails verification. `reason` is a stable error code."""

    def __init__(self, reason: str, evidence: str) -> None:
        super().__init__(f"{reason}: {evidence}")
        self.reason = reason
        self.evidence = evidence


class StagingProgress(NamedTuple):
    """Staging progress: the first sequence number, the number of staged reports, and the head of their hash chain."""

    source: str
    first: int
    reports: int
    head: bytes


class StagedBacklog:
    """The staged reports of one replay, starting at sequence number `first`."""

    def __init__(self, node: str, source: str, first_sequence: int) -> None:
        self.node = node
        self.source = source
        self.first = first_sequence
        self.reports: list[bytes] = []
        self.head = chain_start(node, source, first_sequence)
        self.size = 0
        self._chunk_heads: list[bytes] = []

    @property
    def progress(self) -> StagingProgress:
        """A snapshot of the staging progress."""
        return StagingProgress(self.source, self.first, len(self.reports), self.head)

    @property
    def last(self) -> int:
        """The sequence number of the last staged report, or `first - 1` if there is none."""
        return self.first + len(self.reports) - 1

    @property
    def next_chunk(self) -> int:
        """Number of the next expected chunk."""
        return len(self._chunk_heads) + 1

    def add_chunk(self, chunk: nodelink_pb2.ReplayChunk) -> bool:
        """Stages a chunk. Returns False if it is already staged. Raises `BacklogViolation` if it fails verification."""
        if chunk.number < self.next_chunk:
            if chunk.number and self._chunk_heads[chunk.number - 1] == chunk.chain_hash:
                return False
            raise BacklogViolation("CHUNK_REPEATED", f"backlog chunk {chunk.number} was resent with different content")
        if chunk.number > self.next_chunk:
            raise BacklogViolation(
                "CHUNK_MISSING", f"backlog chunk is out of sequence: expected {self.next_chunk}, got {chunk.number}"
            )
        size_bytes = sum(map(len, chunk.reports))
        self._check_limits(chunk, size_bytes)
        head = self.head
        for report in chunk.reports:
            head = chain_next(head, report)
        if head != chunk.chain_hash:
            raise BacklogViolation(
                "CHAIN_BROKEN",
                f"hash chain mismatch in backlog chunk {chunk.number}: computed {head.hex()[:16]}, "
                f"received {chunk.chain_hash.hex()[:16]}",
            )
        self._check_order(chunk)
        self.reports.extend(chunk.reports)
        self.size += size_bytes
        self.head = head
        self._chunk_heads.append(head)
        return True

    def verify_final_signature(
        self, chunk: nodelink_pb2.ReplayChunk, token: bytes, is_signed: Callable[[bytes, bytes], bool]
    ) -> None:
        """Verifies the final signature, which covers all staged reports. Raises `BacklogViolation` if it is invalid."""
        message = replay_end_message(token, self.last, chunk.remaining_reports, self.head)
        if not is_signed(message, chunk.signature):
            raise BacklogViolation(
                "SIGNATURE_INVALID",
                f"the backlog ending at report {self.last} is not signed with the node's key for this session",
            )

    def verify_custody_signature(self, signature: bytes, is_signed: Callable[[bytes, bytes], bool]) -> None:
        """Verifies the agent's signature on a relay-buffered batch. Raises `BacklogViolation` if it is invalid."""
        if not is_signed(custody_message(self.last, self.head), signature):
            raise BacklogViolation(
                "SIGNATURE_INVALID",
                f"the batch of reports {self.first} to {self.last} is not signed with the node's key",
            )

    def _check_limits(self, chunk: nodelink_pb2.ReplayChunk, size_bytes: int) -> None:
        if size_bytes > MAX_CHUNK_BYTES:
            raise BacklogViolation(
                "OVERSIZED", f"backlog chunk {chunk.number} is too large: {size_bytes} bytes (limit {MAX_CHUNK_BYTES})"
            )
        if len(self.reports) + len(chunk.reports) > MAX_REPORTS or self.size + size_bytes > MAX_BYTES + MAX_CHUNK_BYTES:
            raise BacklogViolation(
                "OVERSIZED",
                f"backlog chunk {chunk.number} exceeds the replay limit of {MAX_REPORTS} reports or {MAX_BYTES} bytes",
            )
        if not chunk.reports and not chunk.signature:
            raise BacklogViolation("CHUNK_EMPTY", f"backlog chunk {chunk.number} has neither reports nor a signature")

    def _check_order(self, chunk: nodelink_pb2.ReplayChunk) -> None:
        for expected_sequence, encoded_report in enumerate(chunk.reports, self.last + 1):
            try:
                report = nodelink_pb2.Report.FromString(encoded_report)
            except DecodeError as error:
                raise BacklogViolation(
                    "UNDECODABLE", f"failed to decode report {expected_sequence} in backlog chunk {chunk.number}"
                ) from error
            if report.sequence != expected_sequence:
                raise BacklogViolation(
                    "SEQUENCE_BROKEN",
                    f"report in backlog chunk {chunk.number} is out of sequence: expected {expected_sequence}, "
                    f"got {report.sequence}",
                )
            try:
                check_report(report, len(encoded_report))
            except LinkProtocolError as error:
                raise BacklogViolation("REPORT_INVALID", str(error)) from error


class SuspendedReplays:
    """Retains interrupted replays so that nodes can resume them. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._by_node: OrderedDict[str, tuple[float, StagedBacklog]] = OrderedDict()
        self._size_bytes = 0

    def suspend(self, staged_backlog: StagedBacklog, now_s: float) -> None:
        """Saves a replay that has staged reports, and evicts expired or excess replays."""
        self.discard(staged_backlog.node)
        if staged_backlog.reports:
            self._by_node[staged_backlog.node] = (now_s, staged_backlog)
            self._size_bytes += staged_backlog.size
        while self._by_node and (self._size_bytes > MAX_SUSPENDED_BYTES or self._compute_earliest_expiry_s() < now_s):
            self._drop(next(iter(self._by_node)))

    def resume(self, node: str, source: str, first_sequence: int, now_s: float) -> StagedBacklog:
        """Removes and returns the node's suspended replay, or starts a new replay if none matches.

        Args:
            node: The node ID.
            source: The ID of the agent's state directory, which must match.
            first_sequence: The sequence number of the first uncommitted report, which must match.
            now_s: The current monotonic time. Expired replays are not resumed.
        """
        entry = self._by_node.get(node)
        self.discard(node)
        if entry is not None and now_s - entry[0] <= SUSPENDED_TTL_S:
            staged_backlog = entry[1]
            if (staged_backlog.source, staged_backlog.first) == (source, first_sequence):
                return staged_backlog
        return StagedBacklog(node, source, first_sequence)

    def discard(self, node: str) -> None:
        """Discards the node's suspended replay, if any."""
        if node in self._by_node:
            self._drop(node)

    def clear(self) -> None:
        """Discards all suspended replays. Called when a new leadership term starts."""
        self._by_node.clear()
        self._size_bytes = 0

    def _compute_earliest_expiry_s(self) -> float:
        suspended_s, _ = next(iter(self._by_node.values()))
        return suspended_s + SUSPENDED_TTL_S

    def _drop(self, node: str) -> None:
        _, staged_backlog = self._by_node.pop(node)
        self._size_bytes -= staged_backlog.size


def build_backlog_evidence(
    progress: StagingProgress, chunk: nodelink_pb2.ReplayChunk, public_key: bytes, agent_instance_id: str = ""
) -> reconnect_pb2.BacklogEvidence:
    """Builds the evidence for a rejected chunk. It contains hashes and counts, but no report content.

    `progress` is the staging progress before the chunk arrived.
    """
    digest, head = hashlib.sha256(), progress.head
    for encoded_report in chunk.reports:
        digest.update(encoded_report)
        head = chain_next(head, encoded_report)
    return reconnect_pb2.BacklogEvidence(
        agent_source=progress.source,
        agent_instance_id=agent_instance_id,
        key_id=compute_key_id(public_key),
        first_report=progress.first,
        reports_staged=progress.reports,
        chunk=chunk.number,
        chunk_first_report=chunk.first_sequence,
        chunk_reports=len(chunk.reports),
        chunk_bytes=sum(map(len, chunk.reports)),
        chunk_digest=digest.digest(),
        chain_computed=head,
        chain_claimed=chunk.chain_hash[:HASH_BYTES],
    )
