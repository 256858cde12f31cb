"""The queue of items that an operator should look at first. `controller/features/attention/marks.py` defines marks."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterator
from itertools import takewhile

from controller.auth.caller import Caller
from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause, item_id
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.items import (
    ItemFilter,
    ItemReader,
    item_etag,
    item_name,
    mark_key,
)
from controller.features.attention.marks import check_mark, new_mark
from controller.features.attention.past import UNKNOWN_KINDS, past_reader
from controller.features.attention.queue import Item
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import Facts, timestamp
from controller.fleet.twin.fields import check_id, check_text, parse_resource_id
from controller.replica.node_rules import check_etag, current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.paging import (
    Page,
    PageBudget,
    encode_token,
    invalid_token_error,
    parse_page,
    query_digest,
)
from controller.rpc.past import parse_as_of_time_ms
from controller.rpc.services import ServicePart
from controller.rpc.watching import (
    BOOKMARK_INTERVAL_S,
    MAX_WATCH_AGE_S,
    WatchEvent,
    resume_position,
    to_watch_response,
)
from controller.rpc.writes import write
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, NotFound
from souverix.v1 import attention_pb2

#: Shortest interval between two updates for one watcher, in seconds. People do not read a screen faster.
UPDATE_INTERVAL_S = 0.25

ItemStep = WatchEvent[attention_pb2.AttentionItem]


class AttentionService(ServicePart):
    """The service of one replica."""

    def __init__(self, replica: Replica, feed: AttentionFeed) -> None:
        super().__init__(replica)
        self._feed = feed
        self._reader = _present_reader(replica, feed)
        self._boot = os.urandom(8)

    async def list_attention_items(
        self, request: attention_pb2.ListAttentionItemsRequest, caller: Caller
    ) -> attention_pb2.ListAttentionItemsResponse:
        """Returns a page of items, highest score first, now or as they were at a past time."""
        page = parse_page(request)
        item_filter = ItemFilter(self._replica, request)
        # All pages use the scores at the time of the first page, because scores grow while the client
        # reads.
        now_ms, after = _cursor(page)
        reader, is_past = self._reader, request.HasField("as_of_time")
        if is_past:
            now_ms = parse_as_of_time_ms(request)
            reader = await past_reader(self._replica, item_filter.domains(), now_ms)
        else:
            await self._feed.settle()
        selected = reader.select(item_filter, await item_filter.nodes(), now_ms)
        rest = [each for each in selected if after is None or each.order > after]
        on_page = takewhile(PageBudget().try_add, reader.messages(rest[: page.size]))
        reply = attention_pb2.ListAttentionItemsResponse(
            items=list(on_page),
            total_size=len(selected),
            complete=is_past or self._feed.complete,
            unknown_kinds=UNKNOWN_KINDS if is_past else (),
            as_of_time=timestamp(min(now_ms, current_freshness(self._replica).known_ms)),
        )
        if len(rest) > len(reply.items):
            score, id_ = rest[len(reply.items) - 1].order
            reply.next_page_token = page.token(f"{now_ms} {score!r} {id_}")
        return reply

    async def get_attention_item(
        self, request: attention_pb2.GetAttentionItemRequest, caller: Caller
    ) -> attention_pb2.GetAttentionItemResponse:
        """Returns one item."""
        item = await self._item(request.name, caller)
        return attention_pb2.GetAttentionItemResponse(item=self._message(item))

    async def watch_attention_items(
        self, request: attention_pb2.WatchAttentionItemsRequest, caller: Caller
    ) -> AsyncIterator[attention_pb2.WatchAttentionItemsResponse]:
        """Streams the current items, then changes."""
        async for step in ItemWatch(self._replica, self._feed, request, self._boot).steps():
            yield to_watch_response(step, attention_pb2.WatchAttentionItemsResponse)

    async def mark_attention_item(
        self, request: attention_pb2.MarkAttentionItemRequest, caller: Caller
    ) -> attention_pb2.MarkAttentionItemResponse:
        """Acknowledges, snoozes or reopens an item."""
        parse_resource_id(request.name, "attention")
        check_text(request.reason, "reason")
        snooze_ms = request.snooze.seconds * 1000 + request.snooze.nanos // 1_000_000
        check_mark(request.state, request.reason, snooze_ms)
        # A call that another controller forwarded holds the item as that controller sees it: it may know of links that
        # this controller does not see.
        was_seen = caller.via and request.HasField("seen")
        item = _forwarded_item(request) if was_seen else await self._item(request.name, caller)
        request.seen.CopyFrom(self._message(item))

        def decide(context: WriteContext) -> None:
            check_etag(request.etag, item_etag(context.proposal, item), request.name)
            previous, now_ms = mark_key(item).read(context.proposal), context.proposal.wall_ms
            mark = new_mark(item, previous, request.state, request.reason, snooze_ms, now_ms)
            context.write(*mark_key(item), mark)

        def show(facts: Facts, reply: attention_pb2.MarkAttentionItemResponse) -> None:
            reply.item.CopyFrom(self._message(item, facts))

        resource = f"domains/{item.domain}/{request.name}"
        return await write(self._replica, request, caller, item.domain, resource, decide, show)

    async def _item(self, name: str, caller: Caller) -> Item:
        """Returns an item that the caller may read. Raises `InvalidWrite` or `NotFound`."""
        id_ = parse_resource_id(name, "attention")
        await self._feed.settle()
        item = self._feed.queue.get(id_)
        if item is None or not self._replica.authorizer.sees(caller)(item.domain):
            raise NotFound(
                f"{name} is not there: its cause has ended, this controller does not know it, or it is of a domain "
                "that you may not read",
                subject=name,
            )
        return item

    def _message(self, item: Item, facts: Facts | None = None) -> attention_pb2.AttentionItem:
        scored = self._reader.score(item, wall_clock_ms(), facts or self._replica.state)
        return next(self._reader.messages([scored], facts))


def _present_reader(replica: Replica, feed: AttentionFeed) -> ItemReader:
    return ItemReader(feed.queue, feed.weights, replica.state, lambda: current_freshness(replica))


def _forwarded_item(request: attention_pb2.MarkAttentionItemRequest) -> Item:
    """Returns the item that another controller saw. Raises `InvalidWrite`."""
    forwarded = request.seen
    if forwarded.kind in KINDS and int(forwarded.severity) in set(Severity):
        cause = Cause(
            KINDS[forwarded.kind], check_id(forwarded.domain, "seen.domain"), forwarded.resource
        )
        if request.name == item_name(item_id(cause)):
            return Item(
                *cause,
                Severity(forwarded.severity),
                forwarded.since.ToMilliseconds(),
                forwarded.cause,
                forwarded.next_step,
                nodes=forwarded.node_count,
                id=item_id(cause),
                title=forwarded.title,
                examples=tuple(forwarded.examples),
            )
    raise InvalidField("seen", "is not the item that name names; the controllers' versions differ")


def _cursor(page: Page) -> tuple[int, tuple[float, str] | None]:
    """Returns the time to compute scores for, and the last item of the previous page. Raises `InvalidWrite`."""
    if not page.after:
        return wall_clock_ms(), None
    parts = page.after.split(" ")
    with contextlib.suppress(ValueError, IndexError):
        now_ms, score, id_ = int(parts[0]), float(parts[1]), parts[-1]
        if len(parts) == 3 and 0 <= now_ms <= wall_clock_ms():
            return now_ms, (score, id_)
    raise invalid_token_error()


class ItemWatch:
    """One watch: sends the current items, a bookmark, and then changes. `boot` identifies the process.

    A resume token names a revision of this process's queue. A resumed watch reports what has changed or ended since. If
    the process has changed, or old ended items are forgotten, the client must start the watch again without a token.
    """

    def __init__(
        self,
        replica: Replica,
        feed: AttentionFeed,
        request: attention_pb2.WatchAttentionItemsRequest,
        boot: bytes,
    ) -> None:
        self._feed = feed
        self._reader = _present_reader(replica, feed)
        self._filter = ItemFilter(replica, request)
        self._resume_token = request.resume_token
        self._query = query_digest(request, scope=boot)
        #: The revision that was last shown, with the number of matching nodes, by item id.
        self._sent_revisions: dict[str, tuple[int, int]] = {}

    async def steps(self) -> AsyncIterator[ItemStep]:
        """Yields all steps until the stream reaches its maximum age. Raises `InvalidWrite` or `ServiceError`."""
        queue, since = self._feed.queue, -1
        if self._resume_token:
            valid_revisions = range(queue.forgotten_revision, queue.revision + 1)
            since = resume_position(self._resume_token, self._query, int, valid_revisions)
        await self._feed.settle()
        token, nodes = self._resume_token, await self._filter.nodes()
        revision = queue.revision
        if since >= 0:
            for id_, domain in queue.ended_after(since).items():
                if self._filter.covers(domain):
                    yield WatchEvent(token, item_name(id_))
            if nodes is not None:  # Other nodes may match now, and no revision says so.
                known = filter(self._filter.may_hold, queue.items())
                since, self._sent_revisions = -1, {item.id: (-1, 0) for item in known}
        for step in self._changes(token, nodes, since):
            yield step
        token = self._token(revision)
        yield WatchEvent(token)
        now = asyncio.get_running_loop().time
        end, bookmark = now() + MAX_WATCH_AGE_S, now() + BOOKMARK_INTERVAL_S
        while now() < end:
            if queue.revision == revision:
                await self._feed.changed(max(0.0, min(bookmark, end) - now()))
            revision = queue.revision
            for step in self._changes(token, await self._filter.nodes()):
                yield step
            token = self._token(revision)
            if now() >= bookmark:
                bookmark = now() + BOOKMARK_INTERVAL_S
                yield WatchEvent(token)
            await asyncio.sleep(UPDATE_INTERVAL_S)
        yield WatchEvent(token)

    def _changes(self, token: str, nodes: set[str] | None, since: int = -1) -> Iterator[ItemStep]:
        """Yields items that are no longer shown, then those that changed after a revision, highest score first."""
        selected = self._reader.select(self._filter, nodes, wall_clock_ms())
        revision_of = self._feed.queue.revision_of
        before, self._sent_revisions = (
            self._sent_revisions,
            {e.item.id: (revision_of(e.item.id), e.matching) for e in selected},
        )
        for id_ in sorted(before.keys() - self._sent_revisions.keys()):
            yield WatchEvent(token, item_name(id_))
        changed = [
            each
            for each in selected
            if self._sent_revisions[each.item.id][0] > since
            and before.get(each.item.id) != self._sent_revisions[each.item.id]
        ]
        for message in self._reader.messages(changed):
            yield WatchEvent(token, message.name, message)

    def _token(self, revision: int) -> str:
        return encode_token(self._query, revision)
