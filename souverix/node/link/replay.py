"""Splits the report backlog into chunks when it is the node's turn to replay.

This module decides where each chunk and the replay end, and computes the hash chain over the reports. Reports stay in
the backlog until the controller acknowledges them.
"""

import math

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import ReplayRejected
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.trust.agent_proofs import (
    MAX_CUSTODY_REPORTS,
    chain_next,
    chain_start,
    custody_message,
    replay_end_message,
)

CHUNK_BYTES = 128 * 1024
"""Maximum report bytes per chunk, even on a fast link. The controller's limit is four times as large."""

MAX_REPORTS_PER_CHUNK = 256
"""Maximum number of reports per chunk, equal to the number that the controller commits at once."""


class Replay:
    """One replay of the reports currently in the backlog, up to the controller's limits."""

    def __init__(
        self, backlog: Backlog, identity: AgentIdentity, token: bytes | None, turn: nodelink_pb2.ReplayTurn
    ) -> None:
        """Starts a replay. `token` is the session token, or None if the reports are sent to a relay for storage.

        Raises StateUnavailable, or ReplayRejected if the requested reports were deleted or never existed.
        """
        self._backlog = backlog
        self._identity = identity
        self._token = token
        self._turn = turn
        if turn.first_sequence != backlog.acknowledged + 1:
            raise ReplayRejected(
                f"the controller requested a replay from report {turn.first_sequence}, but the "
                f"backlog starts at {backlog.acknowledged + 1}"
            )
        self._remaining_reports = backlog.waiting
        self._sent_reports = 0
        self._sent_bytes = 0
        self._chunk_number = 1
        self._last_sequence = turn.first_sequence - 1
        self._chain_hash = chain_start(identity.node, identity.source, turn.first_sequence)
        self._skip_staged()

    @classmethod
    def for_relay_store(cls, backlog: Backlog, identity: AgentIdentity) -> Replay:
        """Starts a replay to a relay's store, with fixed limits that the relay cannot change. Raises
        StateUnavailable.
        """
        turn = nodelink_pb2.ReplayTurn(
            first_sequence=backlog.acknowledged + 1, max_reports=MAX_CUSTODY_REPORTS, max_bytes=CHUNK_BYTES
        )
        return cls(backlog, identity, None, turn)

    def next_chunk(self, max_bytes: int) -> nodelink_pb2.ReplayChunk:
        """Returns the next chunk, with as many reports as fit in `max_bytes`, but at least one.

        The last chunk is signed. A batch for a relay's store is always a single chunk. Raises StateUnavailable.
        """
        remaining_bytes = min(max_bytes, CHUNK_BYTES)
        chunk = nodelink_pb2.ReplayChunk(number=self._chunk_number, first_sequence=self._last_sequence + 1)
        while len(chunk.reports) < MAX_REPORTS_PER_CHUNK and not self._is_full():
            report_bytes = self._next_report(remaining_bytes if chunk.reports else math.inf)
            if report_bytes is None:
                break
            chunk.reports.append(report_bytes)
            remaining_bytes -= len(report_bytes)
        self._chunk_number += 1
        chunk.chain_hash = self._chain_hash
        if self._is_full() or not chunk.reports or self._token is None:
            chunk.remaining_reports = self._remaining_reports
            if self._token is None:
                message_to_sign = custody_message(self._last_sequence, self._chain_hash)
            else:
                message_to_sign = replay_end_message(
                    self._token, self._last_sequence, self._remaining_reports, self._chain_hash
                )
            chunk.signature = self._identity.sign(message_to_sign)
        return chunk

    def _skip_staged(self) -> None:
        """Skips the reports that the controller staged before the link was lost, if the chain hashes match."""
        turn = self._turn
        initial_state = (
            self._remaining_reports,
            self._sent_reports,
            self._sent_bytes,
            self._last_sequence,
            self._chain_hash,
        )
        while self._last_sequence < turn.staged_sequence:
            if self._next_report() is None:
                break
        if self._last_sequence == turn.staged_sequence and self._chain_hash == turn.staged_hash:
            self._chunk_number = turn.next_chunk
        else:
            (self._remaining_reports, self._sent_reports, self._sent_bytes, self._last_sequence, self._chain_hash) = (
                initial_state
            )

    def _is_full(self) -> bool:
        limits = self._turn
        return (
            not self._remaining_reports
            or self._sent_reports >= limits.max_reports
            or (bool(limits.max_bytes) and self._sent_bytes >= limits.max_bytes)
        )

    def _next_report(self, max_bytes: float = math.inf) -> bytes | None:
        report = self._backlog.next_after(self._last_sequence)
        if report is None:
            self._remaining_reports = 0
            return None
        report_bytes = report.SerializeToString(deterministic=True)
        if len(report_bytes) > max_bytes:
            return None
        self._chain_hash = chain_next(self._chain_hash, report_bytes)
        self._last_sequence = report.sequence
        self._remaining_reports = max(0, self._remaining_reports - 1)
        self._sent_reports += 1
        self._sent_bytes += len(report_bytes)
        return report_bytes
