"""AttentionService: lists, watches, acknowledges and snoozes attention items."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterator
from itertools import takewhile

from controller.auth.caller import Caller
from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause, item_id
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.items import ItemFilter, ItemReader, item_etag, item_name, mark_key
from controller.features.attention.marks import check_mark, new_mark
from controller.features.attention.point_in_time import UNKNOWN_KINDS, build_historical_reader
from controller.features.attention.queue import QueueItem
from controller.fleet.attention.rules import Severity
from controller.fleet.state_view import StateView, timestamp
from controller.fleet.twin.fields import parse_resource_id
from controller.replica.node_rules import check_etag, get_current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.history import parse_as_of_time_ms
from controller.rpc.paging import Page, PageBudget, build_invalid_token_error, encode_token, parse_page, query_digest
from controller.rpc.services import ServicePart
from controller.rpc.watches import BOOKMARK_INTERVAL_S, MAX_WATCH_AGE_S, WatchEvent, resume_position, to_watch_response
from controller.rpc.writes import write
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, NotFound
from federation.limits.values import check_id, check_text
from souverix.v1 import attention_pb2

#: Minimum interval between updates to a watcher, in seconds. Users cannot read faster updates anyway.
UPDATE_INTERVAL_S = 0.25

ItemWatchEvent = WatchEvent[attention_pb2.AttentionItem]


class AttentionService(ServicePart):
    """Implements the AttentionService RPCs."""

    def __init__(self, replica: Replica, feed: AttentionFeed) -> None:
        super().__init__(replica)
        self._feed = feed
        self._reader = _create_live_reader(replica, feed)
        self._boot_id = os.urandom(8)

    async def list_attention_items(
        self, request: attention_pb2.ListAttentionItemsRequest, caller: Caller
    ) -> attention_pb2.ListAttentionItemsResponse:
        """Returns a page of current or historical attention items, highest score first."""
        page = parse_page(request)
        item_filter = ItemFilter(self._replica, request, caller)
        # Scores grow with age, so score all pages at the time of the first page to keep the order stable.
        now_ms, last_sort_key = _parse_cursor(page)
        reader, is_historical = self._reader, request.HasField("as_of_time")
        if is_historical:
            now_ms = parse_as_of_time_ms(request)
            reader = await build_historical_reader(self._replica, item_filter.domains(), now_ms)
        else:
            await self._feed.process_pending()
        selected_items = reader.select(item_filter, await item_filter.matching_nodes(), now_ms)
        remaining_items = [
            scored_item
            for scored_item in selected_items
            if last_sort_key is None or scored_item.sort_key > last_sort_key
        ]
        page_items = takewhile(PageBudget().try_add, reader.to_messages(remaining_items[: page.size]))
        reply = attention_pb2.ListAttentionItemsResponse(
            items=list(page_items),
            total_size=len(selected_items),
            complete=is_historical or self._feed.is_complete,
            unknown_kinds=UNKNOWN_KINDS if is_historical else (),
            as_of_time=timestamp(min(now_ms, get_current_freshness(self._replica).known_ms)),
        )
        if unreachable := reader.find_unreachable_domains(item_filter):
            reply.unreachable_since_time.FromMilliseconds(min(unreachable.values()))
        if request.summarize_kinds and last_sort_key is None:
            reply.kind_summaries.extend(reader.summarize_kinds(selected_items))
        if len(remaining_items) > len(reply.items):
            score, last_id = remaining_items[len(reply.items) - 1].sort_key
            reply.next_page_token = page.token(f"{now_ms} {score!r} {last_id}")
        return reply

    async def get_attention_item(
        self, request: attention_pb2.GetAttentionItemRequest, caller: Caller
    ) -> attention_pb2.GetAttentionItemResponse:
        """Returns an attention item by name."""
        item = await self._get_visible_item(request.name, caller)
        return attention_pb2.GetAttentionItemResponse(item=self._to_message(item))

    async def watch_attention_items(
        self, request: attention_pb2.WatchAttentionItemsRequest, caller: Caller
    ) -> AsyncIterator[attention_pb2.WatchAttentionItemsResponse]:
        """Streams the current attention items, followed by changes to them."""
        async for event in ItemWatch(self._replica, self._feed, request, caller, self._boot_id).events():
            yield to_watch_response(event, attention_pb2.WatchAttentionItemsResponse)

    async def mark_attention_item(
        self, request: attention_pb2.MarkAttentionItemRequest, caller: Caller
    ) -> attention_pb2.MarkAttentionItemResponse:
        """Acknowledges, snoozes or reopens an item."""
        parse_resource_id(request.name, "attention")
        check_text(request.reason, "reason")
        snooze_ms = request.snooze.seconds * 1000 + request.snooze.nanos // 1_000_000
        check_mark(request.state, request.reason, snooze_ms)
        # A forwarded request includes the item as seen by the forwarding controller, because the item may concern a
        # link that this controller cannot observe.
        is_forwarded = caller.via and request.HasField("seen")
        forwarded_item = _parse_forwarded_item(request) if is_forwarded else None
        item = (
            forwarded_item
            if forwarded_item is not None and not forwarded_item.kind.reports_theft
            else await self._get_visible_item(request.name, caller)
        )
        request.seen.CopyFrom(self._to_message(item))

        def decide(context: WriteContext) -> None:
            check_etag(request.etag, item_etag(context.proposal, item), request.name)
            previous_mark, now_ms = mark_key(item).read(context.proposal), context.proposal.wall_ms
            mark = new_mark(item, previous_mark, request.state, request.reason, snooze_ms, now_ms)
            context.write(*mark_key(item), mark)

        def fill_reply(state_view: StateView, reply: attention_pb2.MarkAttentionItemResponse) -> None:
            reply.item.CopyFrom(self._to_message(item, state_view))

        resource = f"domains/{item.domain}/{request.name}"
        return await write(self._replica, request, caller, item.domain, resource, decide, fill_reply)

    async def _get_visible_item(self, name: str, caller: Caller) -> QueueItem:
        """Looks up an item that the caller may read. Raises `InvalidWrite` for a malformed name, or `NotFound`."""
        id_ = parse_resource_id(name, "attention")
        await self._feed.process_pending()
        item = self._feed.queue.get(id_)
        if item is None or not self._replica.authorizer.build_visibility_predicate(caller)(item.domain):
            raise NotFound(
                f"{name} not found; it may be resolved, unknown to this controller, or in a domain "
                "that you do not have permission to read",
                subject=name,
            )
        return item

    def _to_message(self, item: QueueItem, state_view: StateView | None = None) -> attention_pb2.AttentionItem:
        scored_item = self._reader.score(item, wall_clock_ms(), state_view or self._replica.state)
        return next(self._reader.to_messages([scored_item], state_view))


def _create_live_reader(replica: Replica, feed: AttentionFeed) -> ItemReader:
    return ItemReader(feed.queue, feed.weights, replica.state, lambda: get_current_freshness(replica))


def _parse_forwarded_item(request: attention_pb2.MarkAttentionItemRequest) -> QueueItem:
    """Extracts the item from a forwarded request. Raises `InvalidWrite` if it does not match the request's name."""
    forwarded_item = request.seen
    if forwarded_item.kind in KINDS and int(forwarded_item.severity) in set(Severity):
        cause = Cause(
            KINDS[forwarded_item.kind], check_id(forwarded_item.domain, "seen.domain"), forwarded_item.resource
        )
        if request.name == item_name(item_id(cause)):
            return QueueItem(
                *cause,
                Severity(forwarded_item.severity),
                forwarded_item.since.ToMilliseconds(),
                forwarded_item.cause,
                forwarded_item.next_step,
                nodes=forwarded_item.node_count,
                id=item_id(cause),
                title=forwarded_item.title,
                examples=tuple(forwarded_item.examples),
            )
    raise InvalidField(
        "seen", "does not match the named attention item; the forwarding controller may be running a different version"
    )


def _parse_cursor(page: Page) -> tuple[int, tuple[float, str] | None]:
    """Parses a page token into the scoring time and the sort key of the previous page's last item.

    Raises `InvalidWrite` if the token is malformed.
    """
    if not page.after:
        return wall_clock_ms(), None
    parts = page.after.split(" ")
    with contextlib.suppress(ValueError, IndexError):
        now_ms, score, id_ = int(parts[0]), float(parts[1]), parts[-1]
        if len(parts) == 3 and 0 <= now_ms <= wall_clock_ms():
            return now_ms, (score, id_)
    raise build_invalid_token_error()


class ItemWatch:
    """A watch stream that sends the current attention items, a bookmark, and then changes.

    A resume token contains a revision of the in-memory queue, so it is valid only in the process identified by
    `boot_id`. A resumed watch reports the items that changed or ended after that revision. If the process has restarted
    or the revision is too old, the client must start a new watch without a token.
    """

    def __init__(
        self,
        replica: Replica,
        feed: AttentionFeed,
        request: attention_pb2.WatchAttentionItemsRequest,
        caller: Caller,
        boot_id: bytes,
    ) -> None:
        self._feed = feed
        self._reader = _create_live_reader(replica, feed)
        self._filter = ItemFilter(replica, request, caller)
        self._resume_token = request.resume_token
        self._query = query_digest(request, scope=boot_id)
        #: The last revision and matching node count sent to the client, by item ID.
        self._sent_revisions: dict[str, tuple[int, int]] = {}

    async def events(self) -> AsyncIterator[ItemWatchEvent]:
        """Yields watch events until the stream reaches its maximum age.

        Raises `InvalidWrite` or `ServiceError` if the resume token is invalid or has expired.
        """
        queue, since_revision = self._feed.queue, -1
        if self._resume_token:
            valid_revisions = range(queue.compacted_revision, queue.revision + 1)
            since_revision = resume_position(self._resume_token, self._query, int, valid_revisions)
        await self._feed.process_pending()
        token, nodes = self._resume_token, await self._filter.matching_nodes()
        revision = queue.revision
        if since_revision >= 0:
            for id_, domain in queue.ended_after(since_revision).items():
                if self._filter.covers(domain):
                    yield WatchEvent(token, item_name(id_))
            # The set of matching nodes can change without a new revision, so resend all items.
            if nodes is not None:
                candidates = filter(self._filter.matches_kind_and_domain, queue.items())
                since_revision, self._sent_revisions = -1, {item.id: (-1, 0) for item in candidates}
        for event in self._change_events(token, nodes, since_revision):
            yield event
        token = self._encode_token(revision)
        yield WatchEvent(token)
        clock = asyncio.get_running_loop().time
        deadline_s, next_bookmark_s = clock() + MAX_WATCH_AGE_S, clock() + BOOKMARK_INTERVAL_S
        while clock() < deadline_s:
            if queue.revision == revision:
                await self._feed.wait_for_change(max(0.0, min(next_bookmark_s, deadline_s) - clock()))
            revision = queue.revision
            for event in self._change_events(token, await self._filter.matching_nodes()):
                yield event
            token = self._encode_token(revision)
            if clock() >= next_bookmark_s:
                next_bookmark_s = clock() + BOOKMARK_INTERVAL_S
                yield WatchEvent(token)
            await asyncio.sleep(UPDATE_INTERVAL_S)
        yield WatchEvent(token)

    def _change_events(self, token: str, nodes: set[str] | None, since_revision: int = -1) -> Iterator[ItemWatchEvent]:
        """Yields removal events, then the items that changed after revision `since_revision`, highest score first."""
        selected_items = self._reader.select(self._filter, nodes, wall_clock_ms())
        item_revision = self._feed.queue.item_revision
        previously_sent, self._sent_revisions = (
            self._sent_revisions,
            {entry.item.id: (item_revision(entry.item.id), entry.matching_node_count) for entry in selected_items},
        )
        for id_ in sorted(previously_sent.keys() - self._sent_revisions.keys()):
            yield WatchEvent(token, item_name(id_))
        changed_items = [
            scored_item
            for scored_item in selected_items
            if self._sent_revisions[scored_item.item.id][0] > since_revision
            and previously_sent.get(scored_item.item.id) != self._sent_revisions[scored_item.item.id]
        ]
        for message in self._reader.to_messages(changed_items):
            yield WatchEvent(token, message.name, message)

    def _encode_token(self, revision: int) -> str:
        return encode_token(self._query, revision)
