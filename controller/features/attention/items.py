"""Filters and ranks attention items, and converts them to `AttentionItem` messages."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from controller.auth.caller import Caller
from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import read_mark
from controller.features.attention.marks import MarkState, applies_to, get_mark_state
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.features.attention.scores import Score, compute_score
from controller.fleet.attention.rules import AttentionWeights
from controller.fleet.state_view import (
    StateView,
    compute_resource_etag,
    get_effective_time,
    get_siblings_by_key,
    optional_timestamp,
    timestamp,
)
from controller.fleet.state_view import committed_state as committed
from controller.fleet.twin.freshness import Freshness
from controller.replica.replica import Replica
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import select_nodes
from federation.errors import InvalidField
from federation.events.aspects import ATTENTION_MARK
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.v1 import attention_pb2

#: Maximum number of items that a kind's summary includes.
MAX_TOP_ITEMS = 3


class ScoredItem(NamedTuple):
    """An item with its current score, state and mark."""

    item: QueueItem
    score: Score
    state: MarkState
    mark: Write | None
    #: Number of the item's nodes that match the request's node filter, if it has a filter.
    matching_node_count: int = 0

    @property
    def sort_key(self) -> tuple[float, str]:
        """Sort key: highest score first. Ties are broken by ID, so that all controllers use the same order."""
        return -self.score.value, self.item.id


class ItemFilter:
    """The filters of a list or watch request.

    The constructor raises `InvalidWrite` or `NotFound` if a filter is invalid.
    """

    def __init__(self, replica: Replica, request: Any, caller: Caller) -> None:
        self._replica, self._request = replica, request
        self._scope = DomainScope(replica, request, caller)
        self.domains, self.covers = self._scope.domains, self._scope.covers
        for name, valid_values in (("kinds", KINDS), ("states", MarkState)):
            if not set(getattr(request, name)) <= {int(value) for value in valid_values}:
                raise InvalidField(name, "contains an unknown value")
        if not 0 <= request.min_score < math.inf:
            raise InvalidField("min_score", "must be a finite, non-negative number")
        self._kinds = frozenset(request.kinds)
        self._states = frozenset(request.states) or frozenset({MarkState.OPEN})
        self._min_score: float = request.min_score

    async def matching_nodes(self) -> set[str] | None:
        """Returns the nodes that match the node filter, or None if there is no filter.

        Propagates errors from `select_nodes`.
        """
        if not self._request.node_filter:
            return None
        return await (await select_nodes(self._replica, self._request, self.domains())).subjects()

    def matches_kind_and_domain(self, item: QueueItem) -> bool:
        """Returns whether an item matches the kind and domain filters."""
        if self._kinds and item.kind.number not in self._kinds:
            return False
        return self._scope.covers(item.domain)

    def matches_state_and_score(self, scored_item: ScoredItem) -> bool:
        """Returns whether an item matches the state and minimum score filters."""
        min_score = self._min_score
        return scored_item.state in self._states and (not min_score or scored_item.score.value >= min_score)


class ItemReader:
    """Reads items from the queue and adds their scores, their marks from `state_view`, and data freshness."""

    def __init__(
        self,
        queue: AttentionQueue,
        weights: AttentionWeights,
        state_view: StateView,
        freshness: Callable[[], Freshness],
    ) -> None:
        self._queue = queue
        self._weights = weights
        self._state_view = state_view
        self._freshness = freshness

    def select(self, item_filter: ItemFilter, nodes: set[str] | None, now_ms: int) -> list[ScoredItem]:
        """Returns the matching items, highest score first. Grouping keeps the number of items per domain small.

        `nodes` is the result of `ItemFilter.matching_nodes`.
        """
        freshness = self._freshness()
        selected_items = []
        for item in self._queue.items():
            if is_status_known(item, freshness) and item_filter.matches_kind_and_domain(item):
                scored_item = self.score(item, now_ms, self._state_view)
                if nodes is not None:
                    scored_item = scored_item._replace(matching_node_count=self._queue.count_covered_nodes(item, nodes))
                if item_filter.matches_state_and_score(scored_item) and (
                    nodes is None or scored_item.matching_node_count
                ):
                    selected_items.append(scored_item)
        return sorted(selected_items, key=attrgetter("sort_key"))

    def score(self, item: QueueItem, now_ms: int, state_view: StateView) -> ScoredItem:
        """Returns an attention item with its current score, state, and acknowledgement or snooze record."""
        mark = read_mark(state_view, item, item.id)
        path: Sequence[str] = ()
        # Skip the path lookup in the common case that no domain weights are configured.
        if self._weights.domains:
            path = committed(state_view).authority.get_path(item.domain) or (item.domain,)
        score = compute_score(
            self._weights, item.kind, item.severity, (now_ms - item.since_ms) / 1000, item.nodes, item.extent, path
        )
        return ScoredItem(item, score, get_mark_state(mark.body() if mark else None, item, now_ms), mark)

    def to_messages(
        self, scored_items: Iterable[ScoredItem], state_view: StateView | None = None
    ) -> Iterator[attention_pb2.AttentionItem]:
        """Converts items to API messages. `state_view` overrides the state from which etags and mark times are read."""
        freshness = self._freshness()
        for scored_item in scored_items:
            yield _item_to_message(state_view or self._state_view, scored_item, freshness)

    def find_unreachable_domains(self, item_filter: ItemFilter) -> dict[str, int]:
        """Maps each requested domain whose items may be missing to the time at which it became unreachable."""
        return self._freshness().unreachable_domains(item_filter.domains())

    def summarize_kinds(self, scored_items: Iterable[ScoredItem]) -> Iterator[attention_pb2.AttentionKindSummary]:
        """Summarizes the result of `select` by kind. A kind ranks as its top item does, however many items it has."""
        freshness = self._freshness()
        items_by_kind = defaultdict(list)
        for scored_item in scored_items:
            items_by_kind[scored_item.item.kind].append(scored_item)
        for kind, members in items_by_kind.items():
            items = [member.item for member in members]
            unreachable = freshness.unreachable_domains(sorted({item.domain for item in items}))
            yield attention_pb2.AttentionKindSummary(
                kind=kind.number,
                title=format_summary_title(items),
                severity=int(max(item.severity for item in items)),  # type: ignore[arg-type]
                since=timestamp(min(item.since_ms for item in items)),
                item_count=len(items),
                top_items=self.to_messages(members[:MAX_TOP_ITEMS]),
                unreachable_since_time=optional_timestamp(min(unreachable.values(), default=None)),
            )


def format_summary_title(items: Sequence[QueueItem]) -> str:
    """Returns one title for items of the same kind, such as "8,000 nodes in 400 domains have drifted"."""
    top_item = items[0]
    if len(items) == 1:
        return top_item.title
    # Several domains can report the same node or controller. Other subjects are unique only within their domain.
    counts = {
        item.subject if item.subject.startswith(("nodes/", "controllers/")) else item.id: item.condition_count
        for item in items
    }
    if len(counts) == 1 or not top_item.kind.group_title:
        return f"{top_item.title} (and {len(items) - 1:,} similar)"
    domain_count = len({item.domain for item in items})
    return top_item.kind.group_title.format(
        count=f"{sum(counts.values()):,}", domain=top_item.domain if domain_count == 1 else f"{domain_count:,} domains"
    )


def is_status_known(item: QueueItem, freshness: Freshness) -> bool:
    """Returns whether there is enough current information to report an item.

    Node connectivity is unknown while the node's controller is unreachable. If that controller syncs periodically and
    is on schedule, its last report is still considered valid.
    """
    if item.kind.starts_at_deadline and freshness.is_air_gapped(item.domain):
        return item.since_ms <= (freshness.as_of_ms(item.domain) or 0)
    if not item.kind.needs_link or freshness.unreachable_since_ms(item.domain) is None:
        return True
    return not item.kind.is_timeout_based and bool(freshness.schedules(item.domain))


def _item_to_message(
    state_view: StateView, scored_item: ScoredItem, freshness: Freshness
) -> attention_pb2.AttentionItem:
    item, score = scored_item.item, scored_item.score
    message = attention_pb2.AttentionItem(
        name=item_name(item.id),
        id=item.id,
        kind=item.kind.number,
        domain=item.domain,
        resource=item.subject,
        severity=int(item.severity),  # type: ignore[arg-type]
        score=score.value,
        score_parts=attention_pb2.ScoreParts(**score._asdict()),
        title=item.title,
        cause=item.message,
        since=timestamp(item.since_ms),
        next_step=item.next_step,
        node_count=item.nodes,
        matching_node_count=scored_item.matching_node_count,
        examples=item.examples,
        state=int(scored_item.state),  # type: ignore[arg-type]
        etag=item_etag(state_view, item),
        as_of_time=optional_timestamp(freshness.as_of_ms(item.domain)),
        unreachable_since_time=optional_timestamp(freshness.unreachable_since_ms(item.domain)),
    )
    if scored_item.mark is not None and applies_to(scored_item.mark.body(), item):
        message.mark.CopyFrom(scored_item.mark.body())
        message.mark_principal = scored_item.mark.principal
        message.mark_time.CopyFrom(get_effective_time(committed(state_view), mark_key(item), scored_item.mark))
    return message


def mark_key(item: QueueItem) -> Key[attention_pb2.AttentionMark]:
    """Returns the key of an attention item's mark (its acknowledgement or snooze record)."""
    return Key(item.domain, item_name(item.id), ATTENTION_MARK)


def item_name(id_: str) -> str:
    """Returns the resource name of an item."""
    return f"attention/{id_}"


def item_etag(state_view: StateView, item: QueueItem) -> str:
    """Returns an attention item's etag, which changes whenever the item is acknowledged, snoozed or reopened."""
    return compute_resource_etag(
        state_view, get_siblings_by_key(state_view, item.domain, item_name(item.id), [ATTENTION_MARK])
    )
