"""Turns the reports of one link into events, exactly once, and acknowledges them.

Exactly once rests on two things. A link's reports are committed in the order of their gapless numbers. And each commit
looks up the highest report number among the node's facts. So a repeated report (after a lost acknowledgement, over
another link, or to another leader) is acknowledged but not written again.

The reports of all links share commits (decision 112). Each link still makes its own request to the journal, so one
node's fault fails no other's reports.
"""

from __future__ import annotations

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

from controller.eventlog.archive.archived_log import LogStorage
from controller.nodelink.budgets import Budgets
from controller.nodelink.link import Link
from controller.nodelink.report_events import (
    CheckedReport,
    Reporter,
    checked,
    draft_reports,
    newest_values,
)
from controller.replica.blobs import (
    DIGEST_PATTERN,
    MAX_CHUNK_BYTES,
    BlobStore,
    InvalidChunk,
    StoreFull,
)
from controller.replica.journal import Journal
from controller.replica.owners import ContentClaim
from controller.replica.retrying_commits import commit, wait_for_log_space
from controller.scheduling.pacer import Pacer
from federation.writes.proposal import MAX_EVENT_BYTES
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import observation_pb2

_log = logging.getLogger(__name__)

#: Reports that one link may have in flight. Agents keep at most 64; more than twice that is a protocol error.
MAX_REPORTS_IN_FLIGHT = 128

#: Largest report. The event that holds it needs some bytes more and must stay within its own limit.
MAX_REPORT_BYTES = MAX_EVENT_BYTES - 4 * 1024

#: Chunks requested at a time, and chunks of one report. Agents accept this many in one request; it is 256 MiB.
MAX_CHUNKS_WANTED = 1024

#: Delay before a chunk is requested again after the store had no room for it. The agent must send it once more.
ASK_AGAIN_S = 5.0

#: Longest wait of a report for others that share its commit. A commit costs more than several reports do.
COMMIT_INTERVAL_S = 0.25

#: The same for a backlog. It is shorter, because the node is locked meanwhile, and holds a replay slot.
REPLAY_DELAY_S = 0.05

#: Commits that are not delayed after a quiet time: enough for the reports of a few nodes that start or are updated.
COMMITS_BURST = 8

#: Reports that are committed without further delay. It is an agent's window, so no agent is slowed down. And their
#: commit is short enough not to hold up other writes.
REPORTS_PER_COMMIT = 64

#: How long an agent that says goodbye is kept for the commit of its last reports. It waits two seconds itself.
LAST_COMMIT_TIMEOUT_S = 1.0


class ProtocolBroken(Exception):
    """The agent violates the protocol. Its link ends."""


@dataclass(slots=True)
class _Waiting:
    checked: CheckedReport
    #: Chunks that the node's domain has not sent yet. None: not looked up yet.
    missing: set[str] | None


def report_pacer() -> Pacer:
    """Returns a pacer for the commits of reports. All links of a replica share one."""
    return Pacer(COMMIT_INTERVAL_S, COMMITS_BURST, REPORTS_PER_COMMIT)


class ReportIntake:
    """The reports of one link. `durable` is called with the number of newly durable reports.

    `storage` returns the disk usage of the log. Without room, reports wait.
    """

    def __init__(
        self,
        link: Link,
        highest: int,
        blobs: BlobStore,
        budgets: Budgets,
        pacer: Pacer,
        durable: Callable[[int], None],
        storage: Callable[[], LogStorage | None],
    ) -> None:
        self._storage = storage
        self._durable = durable
        self._link = link
        self._budgets = budgets
        self._pacer = pacer
        self._blobs = blobs
        self._offered = highest
        self._waiting: deque[_Waiting] = deque()
        self._requested: set[str] = set()
        #: The chunks of `_requested` for which the store or the node's budget had no room.
        self._refused: dict[str, None] = {}
        self._unpaced_until_s = -math.inf
        self._wake = asyncio.Event()
        self._committed = asyncio.Event()

    @property
    def highest(self) -> int:
        """Number of the last accepted report."""
        return self._offered

    def offer(self, report: nodelink_pb2.Report, max_delay_s: float = math.inf) -> None:
        """Queues the next report. It waits for others to share a commit, but at most `max_delay_s`.

        Raises `ProtocolBroken` if its number or its contents are wrong.
        """
        if report.sequence != self._offered + 1:
            raise ProtocolBroken(
                f"report {report.sequence} came where {self._offered + 1} was expected"
            )
        body = check_report(report, report.ByteSize())
        if len(self._waiting) >= MAX_REPORTS_IN_FLIGHT:
            raise ProtocolBroken(f"more than {MAX_REPORTS_IN_FLIGHT} reports are in flight")
        names_chunks = body == "inventory" and bool(chunks_of(report.inventory))
        self._waiting.append(_Waiting(checked(report), None if names_chunks else set()))
        self._offered += 1
        if time.monotonic() < self._unpaced_until_s:
            self._wake.set()
        else:
            self._pacer.add(self._wake, max_delay_s)

    def flush(self) -> None:
        """Commits the waiting reports without delay, and those that follow closely.

        So a result is not recorded long before the reports of its action. An agent sends it before or after them.
        """
        self._unpaced_until_s = time.monotonic() + COMMIT_INTERVAL_S
        if self._waiting:
            self._wake.set()

    async def finish(self) -> None:
        """Commits the last reports of an agent that stops. If this takes long, they wait for its next link."""
        self.flush()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_COMMIT_TIMEOUT_S):
                await self._all_durable()

    async def replay(self, reports: Iterable[bytes]) -> None:
        """Returns when the reports of a backlog are durable. `run` must be running. Raises `ProtocolBroken`."""
        for raw in reports:
            if len(self._waiting) >= MAX_REPORTS_IN_FLIGHT:
                await self._all_durable()
            self.offer(nodelink_pb2.Report.FromString(raw), REPLAY_DELAY_S)
        await self._all_durable()

    async def _all_durable(self) -> None:
        while self._waiting:
            self._committed.clear()
            await self._committed.wait()

    async def take_chunk(self, chunk: nodelink_pb2.ValueChunk) -> None:
        """Stores a requested chunk and ignores any other. Raises `InvalidChunk`.

        If the store or the node's budget has no room, the chunk is requested again later, and its reports wait.
        """
        if chunk.digest not in self._requested:
            return
        at = self._link.domain, self._link.node
        if wait_s := self._budgets.upload_wait_s(*at):
            self._postpone(chunk.digest, "the node has used up its budget", wait_s)
            return
        data = _decompress(chunk) if chunk.is_zlib else chunk.data
        try:
            await self._blobs.put(chunk.digest, data, self._link.domain)
        except StoreFull as error:
            self._postpone(chunk.digest, str(error), ASK_AGAIN_S)
            return
        self._budgets.charge_upload(*at, len(data))
        self._requested.discard(chunk.digest)
        for waiting in self._waiting:
            if waiting.missing:
                waiting.missing.discard(chunk.digest)
        self._wake.set()

    async def run(self, journal: Journal) -> None:
        """Commits and acknowledges reports until cancelled. Raises `NodeMoved`, `OSError`."""
        reporter = Reporter(self._link.domain, self._link.node, self._link.source)
        draft = partial(draft_reports, budgets=self._budgets, reporter=reporter)
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._look_up_chunks()
            batch = self._ready()
            if not batch:
                continue
            if any(each.report.inventory.blobs for each in batch):
                await self._blobs.additions.copied()
            await wait_for_log_space(self._storage)
            newest = newest_values(waiting.checked for waiting in self._waiting)
            drafted = await commit(journal, partial(draft, reports=batch, newest=newest))
            if drafted.reports:
                self._acknowledge(batch[: drafted.reports])
            if drafted.reports < len(batch):
                await asyncio.sleep(drafted.wait_s)
                self._wake.set()

    def _acknowledge(self, reports: list[CheckedReport]) -> None:
        for _ in reports:
            self._waiting.popleft()
        ack = nodelink_pb2.ReportAck(sequence=reports[-1].report.sequence)
        self._link.send(nodelink_pb2.ConnectResponse(report_ack=ack))
        self._durable(len(reports))
        self._committed.set()

    async def _look_up_chunks(self) -> None:
        """Requests the missing chunks of waiting reports, up to `MAX_CHUNKS_WANTED`."""
        for waiting in list(self._waiting):
            if waiting.missing is not None:
                continue
            digests = chunks_of(waiting.checked.report.inventory)
            if len(self._requested) + len(digests) > MAX_CHUNKS_WANTED and self._requested:
                return
            lacking = await self._blobs.missing_for_owners(
                ContentClaim(self._link.domain, d) for d in digests
            )
            missing = [each.digest for each in lacking]
            waiting.missing = set(missing)
            fresh = [digest for digest in missing if digest not in self._requested]
            if fresh:
                self._requested.update(fresh)
                self._request(fresh)

    def _postpone(self, digest: str, cause: str, wait_s: float) -> None:
        if not self._refused:
            fields = {"node": self._link.node, "error": cause}
            _log.warning("blob upload postponed: no space or budget", extra=fields)
            asyncio.get_running_loop().call_later(max(wait_s, ASK_AGAIN_S), self._request_again)
        self._refused[digest] = None

    def _request_again(self) -> None:
        refused, self._refused = self._refused, {}
        self._request(list(refused))

    def _request(self, digests: list[str]) -> None:
        want = nodelink_pb2.WantValues(digests=digests)
        self._link.send(nodelink_pb2.ConnectResponse(want_values=want))

    def _ready(self) -> list[CheckedReport]:
        """Returns the next reports whose chunks are all here."""
        ready = takewhile(lambda waiting: waiting.missing == set(), self._waiting)
        return [waiting.checked for waiting in ready]


def chunks_of(inventory: observation_pb2.Inventory) -> list[str]:
    """Returns the digests of all chunks that an inventory names."""
    found: dict[str, None] = {}
    for value in inventory.blobs:
        if value.chunks:
            found.update((chunk.digest, None) for chunk in value.chunks)
        elif value.size_bytes:
            found[value.digest] = None
    return list(found)


def check_report(report: nodelink_pb2.Report, size: int) -> str:
    """Returns the aspect that a report writes. `size` is in bytes. Raises `ProtocolBroken` if it cannot be written."""
    body = report.WhichOneof("body")
    if body is None:
        raise ProtocolBroken(f"report {report.sequence} has no content that this version knows")
    if size > MAX_REPORT_BYTES:
        raise ProtocolBroken(
            f"report {report.sequence} is {size} bytes; at most {MAX_REPORT_BYTES} are allowed: keep blobs "
            "outside (content-addressed)"
        )
    if body == "inventory":
        _check_chunks(report)
    return str(body)


def _check_chunks(report: nodelink_pb2.Report) -> None:
    digests = chunks_of(report.inventory)
    if len(digests) > MAX_CHUNKS_WANTED:
        raise ProtocolBroken(
            f"report {report.sequence} names {len(digests)} chunks; at most {MAX_CHUNKS_WANTED} are allowed"
        )
    for digest in digests:
        if not DIGEST_PATTERN.fullmatch(digest):
            raise ProtocolBroken(f"report {report.sequence} names {digest[:80]!r} as a digest")


def _decompress(chunk: nodelink_pb2.ValueChunk) -> bytes:
    """Stops after one byte more than the store takes, so that the store refuses a chunk that is too large."""
    try:
        return zlib.decompressobj().decompress(chunk.data, MAX_CHUNK_BYTES + 1)
    except zlib.error as error:
        raise InvalidChunk(f"chunk {chunk.digest} cannot be decompressed: {error}") from error
