"""Lists, watches and verifies the audit log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.eventlog.errors import HashUnknown, LogCorrupt
from controller.features.audit.query import Query
from controller.features.audit.reading import AuditReading, cursor_at, entry_of, parse_cursor
from controller.features.audit.verification import Verification
from controller.readmodel.changes import Subscription
from controller.replica.replica import Replica
from controller.rpc.paging import PageBudget, parse_page
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.rpc.watching import (
    BOOKMARK_INTERVAL_S,
    MAX_WATCH_AGE_S,
    ResumeTokens,
    fully_applied_offset,
)
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.audit_gaps import AuditGapFinder
from souverix.v1 import audit_pb2, stream_pb2

#: Maximum number of entries examined for one page. If a filter matches few entries, the page ends early,
#: with a token to continue.
MAX_SCANNED = 20_000

#: Maximum number of commits read from the log for one page. So a page of old entries takes well under a
#: second.
MAX_COMMITS_PER_PAGE = 256

#: Time in seconds for which entries are examined before other tasks may run.
LIST_SLICE_S = 0.001

#: Begins a page token while no entry has had the name that is asked for.
_NAME_UNKNOWN = "?"

#: Bytes of the log that a verification reads at once.
VERIFY_READ_BYTES = 1024 * 1024

#: Time in seconds that a verification works before other tasks may run. Other calls wait at most this long
#: for it.
SLICE_S = 0.005

#: Maximum number of verifications at once. Each uses half a CPU core.
MAX_VERIFICATIONS = 2


class AuditService(ServicePart):
    """The service of one replica."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._verifications = 0

    async def list_audit_entries(
        self, request: audit_pb2.ListAuditEntriesRequest, caller: Caller
    ) -> audit_pb2.ListAuditEntriesResponse:
        """Returns a page of entries, newest first. Raises `NotFound` at the last page, for an unknown name."""
        covers = domain_filter(self._replica, request)
        page = parse_page(request)
        reading = AuditReading(self._replica, covers)
        response = audit_pb2.ListAuditEntriesResponse()
        scanned, slice_end_s = 0, time.monotonic() + LIST_SLICE_S
        budget = PageBudget()
        query = Query(self._state, request, self._replica.authorizer.sees(caller))
        last = cursor_at(int(query.end_ms)) if request.HasField("end_time") else None
        if page.after:
            query.is_name_known |= not page.after.startswith(_NAME_UNKNOWN)
            last = parse_cursor(page.after.removeprefix(_NAME_UNKNOWN))
        async with aclosing(reading.newest_first(last)) as entries:
            async for cursor, entry in entries:
                if hlc_to_ms(cursor.stamp) < query.start_ms:
                    break
                matching = entry if entry is not None and query.selects(entry) else None
                is_full = (
                    len(response.entries) == page.size
                    or scanned == MAX_SCANNED
                    or reading.commits_read > MAX_COMMITS_PER_PAGE
                    or (matching is not None and not budget.try_add(matching))
                )
                if is_full and scanned and last is not None:
                    prefix = "" if query.is_name_known else _NAME_UNKNOWN
                    response.next_page_token = page.token(prefix + last.text())
                    return response
                if matching is not None:
                    response.entries.append(matching)
                last = cursor
                scanned += 1
                if time.monotonic() >= slice_end_s:
                    await asyncio.sleep(0)
                    slice_end_s = time.monotonic() + LIST_SLICE_S
        query.check_name()
        return response

    async def watch_audit_entries(
        self, request: audit_pb2.WatchAuditEntriesRequest, caller: Caller
    ) -> AsyncIterator[audit_pb2.WatchAuditEntriesResponse]:
        """Streams entries as they take effect, from the token or from now, until the stream reaches its maximum age."""
        covers = domain_filter(self._replica, request)
        replica = self._replica
        query = Query(self._state, request, replica.authorizer.sees(caller))
        query.check_name()
        tokens = ResumeTokens(replica.state, request, replica.log_nonce, (Lane.AUDIT,))
        with replica.changes.subscribe() as subscription:
            token = tokens.at()
            if request.resume_token:
                settled = fully_applied_offset(replica.state, (Lane.AUDIT,))
                reading = AuditReading(replica, covers)
                since = tokens.offset_of(request.resume_token)
                async with aclosing(reading.since(since)) as entries:
                    async for offset, entry in entries:
                        if entry is None or not query.selects_in_time(entry):
                            await asyncio.sleep(0)
                        else:
                            yield audit_pb2.WatchAuditEntriesResponse(
                                changed=entry, resume_token=tokens.of(min(settled, offset))
                            )
            yield audit_pb2.WatchAuditEntriesResponse(bookmark=True, resume_token=token)
            async for response in self._follow(covers, tokens, token, subscription):
                if response.bookmark or query.selects_in_time(response.changed):
                    yield response

    async def _follow(
        self,
        covers: Callable[[str], bool],
        tokens: ResumeTokens,
        token: str,
        subscription: Subscription,
    ) -> AsyncGenerator[audit_pb2.WatchAuditEntriesResponse, None]:
        """Yields entries that take effect from now on."""
        now = asyncio.get_running_loop().time
        end, bookmark = now() + MAX_WATCH_AGE_S, now() + BOOKMARK_INTERVAL_S
        while now() < end:
            applied = await subscription.next(max(0.0, min(bookmark, end) - now()))
            if applied is not None:
                before, token = token, tokens.at(applied.offset + 1)
                items = [item for item in applied.audits if covers(item.stream.domain)]
                for offset_from_last, item in enumerate(items, 1 - len(items)):
                    entry = entry_of(item.stream, item.write.sequence, item.write.event())
                    yield audit_pb2.WatchAuditEntriesResponse(
                        changed=entry, resume_token=before if offset_from_last else token
                    )
            if now() >= bookmark:
                bookmark = now() + BOOKMARK_INTERVAL_S
                yield audit_pb2.WatchAuditEntriesResponse(bookmark=True, resume_token=token)

    async def verify_audit(
        self, request: audit_pb2.VerifyAuditRequest, caller: Caller
    ) -> AsyncIterator[audit_pb2.VerifyAuditResponse]:
        """Verifies the log from its beginning. Streams progress, then the verdicts, then a summary.

        Raises `ServiceError` if too many verifications are running.
        """
        if self._verifications >= MAX_VERIFICATIONS:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "VERIFICATIONS_RUNNING",
                f"{MAX_VERIFICATIONS} verifications run already; retry when one has ended",
                retry_after_ms=10_000,
            )
        covers = domain_filter(self._replica, request)
        self._verifications += 1
        try:
            async for step in self._verify(request, covers):
                yield step
        finally:
            self._verifications -= 1

    async def _verify(
        self, request: audit_pb2.VerifyAuditRequest, covers: Callable[[str], bool]
    ) -> AsyncIterator[audit_pb2.VerifyAuditResponse]:
        def is_wanted(stream: StreamId) -> bool:
            return (request.all_lanes or stream.lane is Lane.AUDIT) and (covers(stream.domain))

        replica, state, config = self._replica, self._state, self._replica.config.controller
        origins = [Origin(config.id, replica.incarnation), *(each.origin for each in state.streams)]
        gap_finder = AuditGapFinder(state, config.domain, origins)
        verification = Verification(state, replica.signer, replica.verifier, is_wanted, gap_finder)
        yield _progress(verification)
        async for _ in self._read(verification):
            yield _progress(verification)
        verdicts = verification.verdicts()
        for verdict in verdicts:
            yield audit_pb2.VerifyAuditResponse(stream=verdict)
        if verification.log_fault:
            # The hash chain of the log itself covers all streams.
            log = stream_pb2.StreamId(
                domain=config.domain, controller=config.id, incarnation=replica.incarnation
            )
            yield audit_pb2.VerifyAuditResponse(
                stream=audit_pb2.StreamVerdict(
                    stream=log, events=verification.next_offset, error=verification.log_fault
                )
            )
        yield audit_pb2.VerifyAuditResponse(
            summary=audit_pb2.VerifySummary(
                streams=len(verdicts),
                events=sum(v.events for v in verdicts),
                corrupt_streams=sum(bool(v.error) for v in verdicts) + bool(verification.log_fault),
                incomplete_streams=sum(v.HasField("gap") for v in verdicts),
                head_hash=(verification.log_hash or b"").hex(),
            )
        )

    async def _read(self, verification: Verification) -> AsyncIterator[None]:
        """Feeds the log to the verification, page by page.

        If a page does not fit the hash chain or cannot be read, reads commit by commit to find the place.
        Stops at a commit that cannot be read.
        """
        log = self._replica.log
        max_bytes = VERIFY_READ_BYTES
        while verification.next_offset < verification.end:
            try:
                hash_before = await self._hash_before(verification.next_offset)
                page = await log.read(verification.next_offset, max_bytes)
            except (LogCorrupt, IndexError) as error:
                if max_bytes == 1:
                    verification.record_fault(
                        f"commit {verification.next_offset} cannot be read: {error}"
                    )
                    return
                max_bytes = 1
                continue
            verification.joins(hash_before)
            if not page:
                verification.record_fault(
                    f"the log ends at {verification.next_offset}; {verification.end} commits were taken in"
                )
                return
            await _verify_page(verification, page)
            max_bytes = min(max_bytes * 8, VERIFY_READ_BYTES)
            yield
        try:
            verification.joins(await self._hash_before(verification.end))
        except (LogCorrupt, IndexError) as error:
            verification.record_fault(f"the end of the log cannot be read: {error}")

    async def _hash_before(self, offset: int) -> bytes | None:
        """Returns the log's hash before a commit, or None if it is not known because old events were removed."""
        try:
            return await self._replica.log.hash_before(offset)
        except HashUnknown:
            return None


async def _verify_page(verification: Verification, page: list[tuple[int, bytes]]) -> None:
    slice_end_s = time.monotonic() + SLICE_S
    for offset, data in page:
        if offset >= verification.end:
            return
        for _ in verification.take(offset, data):
            if time.monotonic() >= slice_end_s:
                await asyncio.sleep(0)
                slice_end_s = time.monotonic() + SLICE_S


def _progress(verification: Verification) -> audit_pb2.VerifyAuditResponse:
    return audit_pb2.VerifyAuditResponse(
        progress=audit_pb2.VerifyProgress(
            commits_read=verification.next_offset, commits_total=verification.end
        )
    )
