"""Commits a link's reports as events, exactly once, and acknowledges them.

Invariant: an agent's reports are committed in sequence order without gaps, and every commit skips the reports up to the
highest sequence number in the node's records.

For example, suppose that reports 7 and 8 are committed, but the acknowledgement is lost. If reports 7 to 9 then arrive
over another link or at another leader, only report 9 is written, and all three are acknowledged.

Reports from all links are batched into shared commits, because a commit costs far more than a report. Each link still
submits its own request to the journal, so an error for one node does not affect other nodes.
"""

import asyncio
import contextlib
import logging
import math
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

from controller.content.blobs import MAX_CHUNK_BYTES, BlobStore, InvalidChunk, StoreFull
from controller.content.owners import ContentClaim
from controller.eventlog.archive.archived_log import LogStorage
from controller.fleet.gauges.outbox import GaugeOutbox
from controller.nodelink.budgets import NodeBudgets
from controller.nodelink.link import Link
from controller.nodelink.report_events import (
    CheckedReport,
    Reporter,
    draft_reports,
    get_latest_snapshot_sequences,
    sanitize_report,
)
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit, wait_for_log_space
from controller.scheduling.pacer import Pacer
from federation.writes.proposal import MAX_EVENT_BYTES
from souverix.agent.v1 import nodelink_pb2
from souverix.formatting import quote_truncated
from souverix.trust.digests import is_digest
from souverix.v1 import observation_pb2

_log = logging.getLogger(__name__)

#: Maximum number of in-flight reports per link. Agents send at most 64; exceeding twice that is a protocol error.
MAX_REPORTS_IN_FLIGHT = 128

#: Maximum report size. Leaves space for the other fields of the event that contains the report.
MAX_REPORT_BYTES = MAX_EVENT_BYTES - 4 * 1024

#: Maximum number of chunks per request and per report (256 MiB in total). Matches the agent's request limit.
MAX_REQUESTED_CHUNKS = 1024

#: Delay before requesting a chunk again after the blob store was full.
CHUNK_RETRY_S = 5.0

#: Maximum time that a report is delayed to batch it with other reports in one commit.
COMMIT_INTERVAL_S = 0.25

#: Batching delay for replayed reports. It is shorter because the node is locked and holds a replay slot.
REPLAY_DELAY_S = 0.05

#: Number of commits that skip the batching delay after an idle period. Enough for a few nodes to start or update.
COMMITS_BURST = 8

#: Batch size that triggers an immediate commit. It equals an agent's send window, so batching never stalls an agent,
#: and the commit stays small enough not to delay other writes.
REPORTS_PER_COMMIT = 64

#: Timeout for committing an agent's last reports after its goodbye. The agent waits for two seconds.
LAST_COMMIT_TIMEOUT_S = 1.0


class LinkProtocolError(Exception):
    """Raised when an agent or relay violates the protocol. Its link is closed."""


@dataclass(slots=True)
class _PendingReport:
    checked: CheckedReport
    #: Digests of the chunks that the node's domain has not uploaded yet, or None before they are looked up.
    missing: set[str] | None


def report_pacer() -> Pacer:
    """Returns a pacer that batches report commits. All links of a replica share one pacer."""
    return Pacer(COMMIT_INTERVAL_S, COMMITS_BURST, REPORTS_PER_COMMIT)


class ReportIntake:
    """Queues, commits and acknowledges the reports of one link.

    Args:
        link: The link that the reports arrive on.
        last_committed: The sequence number of the agent's last committed report.
        blobs: The store for the chunks that reports reference.
        budgets: The per-node byte budgets.
        gauges: Decides which reports stay in the local lane.
        pacer: Batches commits across links.
        storage: Returns the event log's disk usage. Reports wait while the log is out of space.
    """

    def __init__(
        self,
        link: Link,
        last_committed: int,
        blobs: BlobStore,
        budgets: NodeBudgets,
        gauges: GaugeOutbox,
        pacer: Pacer,
        storage: Callable[[], LogStorage | None],
    ) -> None:
        self._storage = storage
        self._link = link
        self._budgets = budgets
        self._gauges = gauges
        self._pacer = pacer
        self._blobs = blobs
        self._last_sequence = last_committed
        self._pending: deque[_PendingReport] = deque()
        self._requested_digests: set[str] = set()
        #: Requested chunks that were deferred because the blob store was full or the node was over budget.
        self._deferred_digests: dict[str, None] = {}
        self._skip_batching_until_s = -math.inf
        self._wake_event = asyncio.Event()
        self._committed = asyncio.Event()

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last accepted report."""
        return self._last_sequence

    def enqueue(self, report: nodelink_pb2.Report, max_delay_s: float = math.inf) -> None:
        """Queues the next report. Batching delays its commit by at most `max_delay_s`.

        Raises:
            LinkProtocolError: If the report is invalid or out of sequence, or too many reports are in flight.
        """
        if report.sequence != self._last_sequence + 1:
            raise LinkProtocolError(
                f"report is out of sequence: expected {self._last_sequence + 1}, got {report.sequence}"
            )
        body = check_report(report, report.ByteSize())
        if len(self._pending) >= MAX_REPORTS_IN_FLIGHT:
            raise LinkProtocolError(f"too many reports in flight (limit {MAX_REPORTS_IN_FLIGHT})")
        has_chunks = body == "inventory" and bool(get_inventory_chunk_digests(report.inventory))
        self._pending.append(_PendingReport(sanitize_report(report), None if has_chunks else set()))
        self._last_sequence += 1
        if time.monotonic() < self._skip_batching_until_s:
            self._wake_event.set()
        else:
            self._pacer.add(self._wake_event, max_delay_s)

    def flush(self) -> None:
        """Skips the batching delay for queued reports and for reports that arrive shortly afterwards.

        This keeps a command result from being recorded long before the reports that the command caused. The agent may
        send those reports before or after the result.
        """
        self._skip_batching_until_s = time.monotonic() + COMMIT_INTERVAL_S
        if self._pending:
            self._wake_event.set()

    async def finish(self) -> None:
        """Commits the last reports of an agent that is stopping. On timeout, the agent resends them when it
        reconnects.
        """
        self.flush()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_COMMIT_TIMEOUT_S):
                await self._wait_until_committed()

    async def replay(self, reports: Iterable[bytes]) -> None:
        """Queues a backlog and waits until it is committed. `run` must be active.

        Raises:
            LinkProtocolError: If a report is invalid or out of sequence.
        """
        for encoded_report in reports:
            if len(self._pending) >= MAX_REPORTS_IN_FLIGHT:
                await self._wait_until_committed()
            self.enqueue(nodelink_pb2.Report.FromString(encoded_report), REPLAY_DELAY_S)
        await self._wait_until_committed()

    async def _wait_until_committed(self) -> None:
        while self._pending:
            self._committed.clear()
            await self._committed.wait()

    async def store_chunk(self, chunk: nodelink_pb2.ValueChunk) -> None:
        """Stores a requested chunk. Unsolicited chunks are ignored.

        If the blob store is full or the node is over budget, the chunk is requested again later.

        Raises:
            InvalidChunk: If the chunk is corrupt or too large.
        """
        if chunk.digest not in self._requested_digests:
            return
        budget_key = self._link.domain, self._link.node
        if wait_s := self._budgets.upload_wait_s(*budget_key):
            self._postpone(chunk.digest, "the node has exceeded its upload budget", wait_s)
            return
        data = _decompress(chunk) if chunk.is_zlib else chunk.data
        try:
            await self._blobs.put(chunk.digest, data, self._link.domain)
        except StoreFull as error:
            self._postpone(chunk.digest, str(error), CHUNK_RETRY_S)
            return
        self._budgets.charge_upload(*budget_key, len(data))
        self._requested_digests.discard(chunk.digest)
        for pending in self._pending:
            if pending.missing:
                pending.missing.discard(chunk.digest)
        self._wake_event.set()

    async def run(self, journal: Journal, on_commit: Callable[[int], None]) -> None:
        """Commits and acknowledges reports until cancelled. `on_commit` receives the size of each batch.

        Raises:
            NodeMoved: If the node has moved to another domain.
            OSError: If the blob store cannot be read.
        """
        reporter = Reporter(self._link.domain, self._link.node, self._link.source)
        draft = partial(draft_reports, budgets=self._budgets, reporter=reporter, gauges=self._gauges)
        while True:
            await self._wake_event.wait()
            self._wake_event.clear()
            await self._request_missing_chunks()
            batch = self._ready_reports()
            if not batch:
                continue
            if any(entry.report.inventory.blobs for entry in batch):
                await self._blobs.additions.wait_until_replicated()
            await wait_for_log_space(self._storage)
            newest_sequences = get_latest_snapshot_sequences(pending.checked for pending in self._pending)
            result = await commit(journal, partial(draft, reports=batch, newest=newest_sequences))
            if result.reports:
                self._acknowledge(batch[: result.reports])
                on_commit(result.reports)
            if result.reports < len(batch):
                await asyncio.sleep(result.wait_s)
                self._wake_event.set()

    def _acknowledge(self, reports: list[CheckedReport]) -> None:
        for _ in reports:
            self._pending.popleft()
        ack = nodelink_pb2.ReportAck(sequence=reports[-1].report.sequence)
        self._link.send(nodelink_pb2.ConnectResponse(report_ack=ack))
        self._committed.set()

    async def _request_missing_chunks(self) -> None:
        """Requests the missing chunks of waiting reports, up to `MAX_REQUESTED_CHUNKS`."""
        for pending in list(self._pending):
            if pending.missing is not None:
                continue
            digests = get_inventory_chunk_digests(pending.checked.report.inventory)
            if len(self._requested_digests) + len(digests) > MAX_REQUESTED_CHUNKS and self._requested_digests:
                return
            missing_chunks = await self._blobs.missing_for_owners(
                ContentClaim(self._link.domain, chunk_digest) for chunk_digest in digests
            )
            missing = [chunk.digest for chunk in missing_chunks]
            pending.missing = set(missing)
            new_digests = [digest for digest in missing if digest not in self._requested_digests]
            if new_digests:
                self._requested_digests.update(new_digests)
                self._request(new_digests)

    def _postpone(self, digest: str, cause: str, wait_s: float) -> None:
        """Schedules a chunk to be requested again after at least `wait_s` seconds."""
        if not self._deferred_digests:
            log_fields = {"node": self._link.node, "error": cause}
            _log.warning(
                "blob upload postponed: the blob store is full or the node exceeded its upload budget", extra=log_fields
            )
            asyncio.get_running_loop().call_later(max(wait_s, CHUNK_RETRY_S), self._request_again)
        self._deferred_digests[digest] = None

    def _request_again(self) -> None:
        deferred_digests, self._deferred_digests = self._deferred_digests, {}
        self._request(list(deferred_digests))

    def _request(self, digests: list[str]) -> None:
        want = nodelink_pb2.WantValues(digests=digests)
        self._link.send(nodelink_pb2.ConnectResponse(want_values=want))

    def _ready_reports(self) -> list[CheckedReport]:
        """Returns the reports at the head of the queue that have no missing chunks."""
        ready_reports = takewhile(lambda pending: pending.missing == set(), self._pending)
        return [pending.checked for pending in ready_reports]


def get_inventory_chunk_digests(inventory: observation_pb2.Inventory) -> list[str]:
    """Returns the distinct digests of all chunks that an inventory references."""
    digests: dict[str, None] = {}
    for blob in inventory.blobs:
        if blob.chunks:
            digests.update((chunk.digest, None) for chunk in blob.chunks)
        elif blob.size_bytes:
            digests[blob.digest] = None
    return list(digests)


def check_report(report: nodelink_pb2.Report, size_bytes: int) -> str:
    """Returns the name of the aspect that a report writes. Raises `LinkProtocolError` if the report is invalid."""
    body = report.WhichOneof("body")
    if body is None:
        raise LinkProtocolError(f"report {report.sequence} is empty or has an unsupported type")
    if size_bytes > MAX_REPORT_BYTES:
        raise LinkProtocolError(
            f"report {report.sequence} is too large: {size_bytes} bytes (limit {MAX_REPORT_BYTES}); send "
            "large values as content-addressed blobs"
        )
    if body == "inventory":
        _check_chunks(report)
    return str(body)


def _check_chunks(report: nodelink_pb2.Report) -> None:
    digests = get_inventory_chunk_digests(report.inventory)
    if len(digests) > MAX_REQUESTED_CHUNKS:
        raise LinkProtocolError(
            f"report {report.sequence} references too many chunks: {len(digests)} (limit {MAX_REQUESTED_CHUNKS})"
        )
    for digest in digests:
        if not is_digest(digest):
            raise LinkProtocolError(f"report {report.sequence} contains an invalid digest {quote_truncated(digest)}")


def _decompress(chunk: nodelink_pb2.ValueChunk) -> bytes:
    """Decompresses a chunk. Output is capped at one byte over the limit, so the store rejects oversized chunks."""
    try:
        return zlib.decompressobj().decompress(chunk.data, MAX_CHUNK_BYTES + 1)
    except zlib.error as error:
        raise InvalidChunk(f"failed to decompress chunk {chunk.digest}: {error}") from error
