"""The event log RPCs of ControllerService."""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from controller.auth.caller import Caller
from controller.features.peers.event_log.messages import build_log_event, decode_entry
from controller.features.peers.event_log.query import HiddenSubjects, LogQuery, get_required_role
from controller.features.peers.event_log.scan import Cursor, LogScan, find_entry
from controller.fleet.state_view import optional_ms
from controller.rpc.history import HistoryReader
from controller.rpc.paging import PageBudget, build_invalid_token_error, encode_token, parse_page, query_digest
from controller.rpc.services import ServicePart
from controller.rpc.token_anchors import TokenAnchors
from controller.rpc.watches import BOOKMARK_INTERVAL_S, MAX_WATCH_AGE_S, build_token_expired_error, resume_position
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import InvalidField, NotFound
from federation.events.names import parse_event_name
from souverix.v1 import controller_pb2

#: Maximum number of log reads per page. It limits a search through many small commits.
MAX_READS_PER_PAGE = 64

#: Maximum number of entries examined per page. It limits a search through large commits.
MAX_SCANNED_ENTRIES = 20_000


class EventLogMethods(ServicePart):
    """Implements ListLogEvents, GetLogEvent and WatchLogEvents."""

    async def get_log_event(
        self, request: controller_pb2.GetLogEventRequest, caller: Caller
    ) -> controller_pb2.GetLogEventResponse:
        """Returns one event. Raises `InvalidWrite`, `AccessDenied` or `NotFound`."""
        stream, sequence = parse_event_name(request.name)
        self._replica.authorizer.require(
            get_required_role(stream), "souverix.v1.ControllerService/GetLogEvent", caller, stream.domain
        )
        entry = await find_entry(self._replica, stream, sequence)
        write = decode_entry(self._state, entry) if entry else None
        if entry is None or (write and HiddenSubjects(self._replica, caller).includes(stream.domain, write.subject)):
            raise NotFound(
                f"{request.name} not found in the log of {self._state.controller}; an event that "
                "has not been synced is available only from the controller that wrote it",
                subject=request.name,
            )
        return controller_pb2.GetLogEventResponse(event=build_log_event(self._replica, caller, entry, write))

    async def list_log_events(
        self, request: controller_pb2.ListLogEventsRequest, caller: Caller
    ) -> controller_pb2.ListLogEventsResponse:
        """Returns a page of events, most recently stored first. Raises `InvalidWrite`."""
        anchors = TokenAnchors(self._replica)
        if request.page_token:
            token = await anchors.remove(request.page_token, "page_token")
            if token is None:
                raise InvalidField("page_token", "is too old, or the log was restored; retry without the token")
            request.page_token = token
        page, end_ms = parse_page(request), optional_ms(request, "end_time")
        query = LogQuery(self._replica, request, caller, end_ms)
        scan = LogScan(self._replica, await self._find_page_start(page.after, end_ms))
        response = controller_pb2.ListLogEventsResponse()
        if await _fill_page(response, scan, query, page.size):
            response.next_page_token = anchors.add(page.token(scan.cursor.encode()))
        return response

    async def watch_log_events(
        self, request: controller_pb2.WatchLogEventsRequest, caller: Caller
    ) -> AsyncGenerator[controller_pb2.WatchLogEventsResponse]:
        """Streams events in log order. They are read from the log on demand, so a slow client needs no queue.

        Raises `InvalidWrite`, or `ServiceError` if the resume token has expired.
        """
        query = LogQuery(self._replica, request, caller)
        digest = query_digest(request, scope=self._replica.log_nonce)
        scan = LogScan(self._replica, await self._find_watch_start(request, digest))
        deadline_s = time.monotonic() + MAX_WATCH_AGE_S
        is_caught_up = False
        while time.monotonic() < deadline_s:
            next_token_s = time.monotonic() + BOOKMARK_INTERVAL_S
            # The first bookmark is due as soon as the watch reaches the end of the log.
            wait_until_s = next_token_s if is_caught_up else 0.0
            while time.monotonic() < next_token_s and await self._wait_for_commit(scan.cursor.offset, wait_until_s):
                async for entry in iter_in_slices(await scan.read_forward()):
                    if event := query.select(entry):
                        token = encode_token(digest, scan.cursor.after_entry().encode())
                        yield controller_pb2.WatchLogEventsResponse(changed=event, resume_token=token)
            is_caught_up = scan.cursor.offset == self._state.next_offset
            yield controller_pb2.WatchLogEventsResponse(
                bookmark=is_caught_up or None,
                resume_token=encode_token(digest, scan.cursor.encode()),
                as_of_time=self._replica.freshness.find_as_of_time(scan.cursor.offset),
            )

    async def _wait_for_commit(self, offset: int, deadline_s: float) -> bool:
        """Waits for the commit at `offset` until a monotonic time, and returns whether the commit has been applied."""
        if offset == self._state.next_offset:
            committed = asyncio.Event()
            with self._replica.changes.listen(lambda _: committed.set()), suppress(TimeoutError):
                async with asyncio.timeout(deadline_s - time.monotonic()):
                    await committed.wait()
        return offset < self._state.next_offset

    async def _find_page_start(self, position: str, end_ms: int | None) -> Cursor:
        if not position:
            return Cursor(await self._find_offset(end_ms) - 1)
        cursor = Cursor.parse(position, "page_token")
        if cursor.offset >= self._state.next_offset:
            raise build_invalid_token_error()
        return cursor

    async def _find_watch_start(self, request: controller_pb2.WatchLogEventsRequest, digest: str) -> Cursor:
        if not request.resume_token:
            return Cursor(await self._find_offset(optional_ms(request, "start_time")))
        cursor = Cursor.parse(resume_position(request.resume_token, digest, str), "resume_token")
        if cursor.offset > self._state.next_offset:
            raise build_token_expired_error("resume_token is beyond the end of the event log")
        return cursor

    async def _find_offset(self, time_ms: int | None) -> int:
        """Returns the offset of the first commit at or after a time, or the end of the log for None."""
        if time_ms is None:
            return self._state.next_offset
        return await HistoryReader(self._replica).find_offset_after(time_ms - 1)


async def _fill_page(
    response: controller_pb2.ListLogEventsResponse, scan: LogScan, query: LogQuery, page_size: int
) -> bool:
    """Adds matching events until a limit is reached, and returns whether older entries remain to be searched."""
    budget, scanned_count = PageBudget(), 0
    for _ in range(MAX_READS_PER_PAGE):
        async with aclosing(iter_in_slices(await scan.read_backward())) as entries:
            async for entry in entries:
                if entry.commit_time_ms < query.start_ms:
                    return False
                if len(response.events) == page_size or scanned_count == MAX_SCANNED_ENTRIES:
                    return True
                scanned_count += 1
                if event := query.select(entry):
                    if not budget.try_add(event):
                        return True
                    response.events.append(event)
        if scan.cursor.offset < 0:
            return False
    return True
