"""Lists, watches and verifies the audit log."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.errors import HashUnknown, LogCorrupt
from controller.features.audit.following import AuditFollower
from controller.features.audit.query import AuditQuery
from controller.features.audit.reading import AuditReader, build_time_cursor, parse_cursor
from controller.features.audit.verification import LogVerification
from controller.replica.replica import Replica
from controller.rpc.paging import PageBudget, parse_page
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.rpc.watches import BOOKMARK_INTERVAL_S, MAX_WATCH_AGE_S
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.audit_gaps import AuditGapFinder
from souverix.v1 import audit_pb2, stream_pb2

#: Maximum number of entries scanned per page. A selective filter may therefore return a short page with a next-page
#: token.
MAX_SCANNED_ENTRIES = 20_000

#: Maximum number of commits read from the log per page, which keeps a page of old entries well under a second.
MAX_COMMITS_PER_PAGE = 256

#: How long a list request scans entries before yielding to the event loop, in seconds.
LIST_SLICE_S = 0.001

#: Page token prefix indicating that the resource filter has not matched anything yet.
_NAME_UNKNOWN = "?"

#: Maximum number of bytes per log read during verification.
VERIFY_READ_BYTES = 1024 * 1024

#: How long a verification runs before yielding to the event loop, in seconds.
VERIFY_SLICE_S = 0.005

#: Maximum number of concurrent verifications. A verification uses about half a CPU core.
MAX_VERIFICATIONS = 2


class AuditService(ServicePart):
    """Implements the AuditService RPCs."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._running_verifications = 0

    async def list_audit_entries(
        self, request: audit_pb2.ListAuditEntriesRequest, caller: Caller
    ) -> audit_pb2.ListAuditEntriesResponse:
        """Returns a page of audit entries, newest first.

        Raises `NotFound` on the last page if the resource filter matched neither a resource nor an entry.
        """
        is_domain_in_scope = domain_filter(self._replica, request, caller)
        page = parse_page(request)
        reader = AuditReader(self._replica, is_domain_in_scope)
        response = audit_pb2.ListAuditEntriesResponse()
        scanned_count, slice_end_s = 0, time.monotonic() + LIST_SLICE_S
        budget = PageBudget()
        query = AuditQuery(self._state, request, self._replica.authorizer.build_visibility_predicate(caller))
        last_cursor = build_time_cursor(int(query.end_ms)) if request.HasField("end_time") else None
        if page.after:
            query.is_name_known |= not page.after.startswith(_NAME_UNKNOWN)
            last_cursor = parse_cursor(page.after.removeprefix(_NAME_UNKNOWN))
        async with aclosing(reader.newest_first(last_cursor)) as entries:
            async for cursor, entry in entries:
                if hlc_to_ms(cursor.hlc) < query.start_ms:
                    break
                matched_entry = entry if entry is not None and query.matches_ignoring_time(entry) else None
                is_page_full = (
                    len(response.entries) == page.size
                    or scanned_count == MAX_SCANNED_ENTRIES
                    or reader.commits_read > MAX_COMMITS_PER_PAGE
                    or (matched_entry is not None and not budget.try_add(matched_entry))
                )
                if is_page_full and scanned_count and last_cursor is not None:
                    prefix = "" if query.is_name_known else _NAME_UNKNOWN
                    response.next_page_token = page.token(prefix + last_cursor.encode())
                    return response
                if matched_entry is not None:
                    response.entries.append(matched_entry)
                last_cursor = cursor
                scanned_count += 1
                if time.monotonic() >= slice_end_s:
                    await asyncio.sleep(0)
                    slice_end_s = time.monotonic() + LIST_SLICE_S
        query.require_known_name()
        return response

    def watch_audit_entries(
        self, request: audit_pb2.WatchAuditEntriesRequest, caller: Caller
    ) -> AsyncGenerator[audit_pb2.WatchAuditEntriesResponse]:
        """Streams the audit entries of the requested domains. See `follow`."""
        return self.follow(request, caller, domain_filter(self._replica, request, caller))

    async def follow(
        self, request: audit_pb2.WatchAuditEntriesRequest, caller: Caller, is_domain_in_scope: Callable[[str], bool]
    ) -> AsyncGenerator[audit_pb2.WatchAuditEntriesResponse]:
        """Streams audit entries and periodic bookmarks until the stream reaches its maximum age."""
        replica = self._replica
        query = AuditQuery(self._state, request, replica.authorizer.build_visibility_predicate(caller))
        query.require_known_name()
        follower = AuditFollower(replica, request, is_domain_in_scope)
        clock = asyncio.get_running_loop().time
        deadline_s, next_bookmark_s = clock() + MAX_WATCH_AGE_S, clock()
        with replica.changes.listen(follower.on_commit):
            while clock() < deadline_s:
                async with aclosing(follower.catch_up()) as entries:
                    async for entry, token in entries:
                        if query.matches(entry):
                            yield audit_pb2.WatchAuditEntriesResponse(changed=entry, resume_token=token)
                if clock() >= next_bookmark_s:
                    next_bookmark_s = clock() + BOOKMARK_INTERVAL_S
                    yield audit_pb2.WatchAuditEntriesResponse(
                        bookmark=True,
                        resume_token=follower.encode_token(follower.next_offset),
                        as_of_time=replica.freshness.find_as_of_time(follower.next_offset),
                    )
                await follower.wait(min(next_bookmark_s, deadline_s))

    async def verify_audit(
        self, request: audit_pb2.VerifyAuditRequest, caller: Caller
    ) -> AsyncIterator[audit_pb2.VerifyAuditResponse]:
        """Verifies the entire log. Streams progress updates, then one verdict per event stream, then a summary.

        Raises `ServiceError` if too many verifications are running, and `StoreFileCorrupt` if the store is damaged.
        """
        if self._running_verifications >= MAX_VERIFICATIONS:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "VERIFICATIONS_RUNNING",
                f"too many concurrent audit verifications (limit {MAX_VERIFICATIONS}); retry later",
                retry_after_ms=10_000,
            )
        is_domain_in_scope = domain_filter(self._replica, request, caller)
        self._running_verifications += 1
        try:
            async for response in self._verify(request, is_domain_in_scope):
                yield response
        finally:
            self._running_verifications -= 1

    async def _verify(
        self, request: audit_pb2.VerifyAuditRequest, is_domain_in_scope: Callable[[str], bool]
    ) -> AsyncIterator[audit_pb2.VerifyAuditResponse]:
        def is_wanted(stream: StreamId) -> bool:
            return (request.all_lanes or stream.lane is Lane.AUDIT) and (is_domain_in_scope(stream.domain))

        replica, state, config = self._replica, self._state, self._replica.config.controller
        origins = [Origin(config.id, replica.incarnation), *(stream_id.origin for stream_id in state.streams)]
        gap_finder = AuditGapFinder(state, config.domain, origins)
        verification = LogVerification(state, replica.signer, replica.verifier, is_wanted, gap_finder)
        yield _progress_response(verification)
        await replica.store.scrub()
        async for _ in self._verify_pages(verification):
            yield _progress_response(verification)
        verdicts = verification.verdicts()
        if isinstance(replica.log, ArchivedLog):
            replica.log.record_verification(verification.log_error)
        for verdict in verdicts:
            yield audit_pb2.VerifyAuditResponse(stream=verdict)
        if verification.log_error:
            # An error in the log itself affects all streams, so report it as a separate verdict.
            log_stream_id = stream_pb2.StreamId(
                domain=config.domain, controller=config.id, incarnation=replica.incarnation
            )
            yield audit_pb2.VerifyAuditResponse(
                stream=audit_pb2.StreamVerdict(
                    stream=log_stream_id, events=verification.next_offset, error=verification.log_error
                )
            )
        yield audit_pb2.VerifyAuditResponse(
            summary=audit_pb2.VerifySummary(
                streams=len(verdicts),
                events=sum(result.events for result in verdicts),
                corrupt_streams=sum(bool(result.error) for result in verdicts) + bool(verification.log_error),
                incomplete_streams=sum(result.HasField("gap") for result in verdicts),
                head_hash=(verification.log_hash or b"").hex(),
            )
        )

    async def _verify_pages(self, verification: LogVerification) -> AsyncIterator[None]:
        """Feeds the log to the verification and yields after each page.

        If a page is corrupt, falls back to reading single commits to locate the damage, and stops at the first
        unreadable commit.
        """
        log = self._replica.log
        if isinstance(log, ArchivedLog):
            try:
                await log.prepare_verification()
            except LogCorrupt as error:
                verification.record_error(str(error))
        max_bytes = VERIFY_READ_BYTES
        while verification.next_offset < verification.end_offset:
            try:
                hash_before = await self._hash_before(verification.next_offset)
                page = await log.read(verification.next_offset, max_bytes)
            except (LogCorrupt, IndexError) as error:
                if max_bytes == 1:
                    verification.record_error(f"failed to read commit {verification.next_offset}: {error}")
                    return
                max_bytes = 1
                continue
            verification.check_stored_hash(hash_before)
            if not page:
                verification.record_error(
                    f"the log ends at offset {verification.next_offset}, but {verification.end_offset} "
                    "commits were applied"
                )
                return
            await _verify_page(verification, page)
            max_bytes = min(max_bytes * 8, VERIFY_READ_BYTES)
            yield
        try:
            verification.check_stored_hash(await self._hash_before(verification.end_offset))
        except (LogCorrupt, IndexError) as error:
            verification.record_error(f"failed to read the end of the log: {error}")

    async def _hash_before(self, offset: int) -> bytes | None:
        """Returns the log hash preceding `offset`, or None if pruning has made it unavailable."""
        try:
            return await self._replica.log.hash_before(offset)
        except HashUnknown:
            return None


async def _verify_page(verification: LogVerification, page: list[tuple[int, bytes]]) -> None:
    slice_end_s = time.monotonic() + VERIFY_SLICE_S
    for offset, data in page:
        if offset >= verification.end_offset:
            return
        for _ in verification.verify_commit(offset, data):
            if time.monotonic() >= slice_end_s:
                await asyncio.sleep(0)
                slice_end_s = time.monotonic() + VERIFY_SLICE_S


def _progress_response(verification: LogVerification) -> audit_pb2.VerifyAuditResponse:
    return audit_pb2.VerifyAuditResponse(
        progress=audit_pb2.VerifyProgress(commits_read=verification.next_offset, commits_total=verification.end_offset)
    )
