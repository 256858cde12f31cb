"""Selects items of the attention queue for clients, sorts them, and composes `AttentionItem` messages."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from controller.features.attention.catalogue import KINDS
from controller.features.attention.marks import MarkState, applies_to, state_of
from controller.features.attention.queue import AttentionQueue, Item
from controller.features.attention.scores import Score, score_of
from controller.fleet.attention.rules import AttentionWeights
from controller.fleet.facts import (
    Facts,
    compute_resource_etag,
    effective_time,
    optional_timestamp,
    siblings_by_key,
    timestamp,
)
from controller.fleet.facts import committed_state as committed
from controller.fleet.twin.freshness import Freshness
from controller.replica.replica import Replica
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import select_nodes
from federation.errors import InvalidField
from federation.events.aspects import ATTENTION_MARK
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.v1 import attention_pb2


class ScoredItem(NamedTuple):
    """An item with its current score, state and mark."""

    item: Item
    score: Score
    state: MarkState
    mark: Write | None
    #: How many of its nodes match the filter of nodes, if there is one.
    matching: int = 0

    @property
    def order(self) -> tuple[float, str]:
        """Sorts the highest score first, then by id, so that the order is the same at every controller."""
        return -self.score.value, self.item.id


class ItemFilter:
    """Selects the items of a list or a watch. Raises `InvalidWrite` or `NotFound` for an invalid query."""

    def __init__(self, replica: Replica, request: Any) -> None:
        self._replica, self._request = replica, request
        self._scope = DomainScope(replica, request)
        self.domains, self.covers = self._scope.domains, self._scope.holds
        for name, valid_values in (("kinds", KINDS), ("states", MarkState)):
            if not set(getattr(request, name)) <= {int(each) for each in valid_values}:
                raise InvalidField(name, "holds a value that is none of them")
        if not 0 <= request.min_score < math.inf:
            raise InvalidField("min_score", "is negative or no number; leave it out for any")
        self._kinds = frozenset(request.kinds)
        self._states = frozenset(request.states) or frozenset({MarkState.OPEN})
        self._min_score: float = request.min_score

    async def nodes(self) -> set[str] | None:
        """Returns the nodes that match, or None without a filter of nodes. Raises what `select_nodes` raises."""
        if not self._request.node_filter:
            return None
        return await (await select_nodes(self._replica, self._request, self.domains())).subjects()

    def may_hold(self, item: Item) -> bool:
        """Tells whether an item can match, by its kind and domain."""
        if self._kinds and item.kind.number not in self._kinds:
            return False
        return self._scope.holds(item.domain)

    def holds(self, scored: ScoredItem) -> bool:
        """Tells whether an item matches by its current state and score."""
        least = self._min_score
        return scored.state in self._states and (not least or scored.score.value >= least)


class ItemReader:
    """Reads items for answers, with the marks in `facts`. `freshness` returns how fresh an answer is."""

    def __init__(
        self,
        queue: AttentionQueue,
        weights: AttentionWeights,
        facts: Facts,
        freshness: Callable[[], Freshness],
    ) -> None:
        self._queue = queue
        self._weights = weights
        self._facts = facts
        self._freshness = freshness

    def select(
        self, item_filter: ItemFilter, nodes: set[str] | None, now_ms: int
    ) -> list[ScoredItem]:
        """Returns the matching items, highest score first. Groups limit how many a domain can have.

        `nodes` is from `ItemFilter.nodes`.
        """
        freshness = self._freshness()
        selected = []
        for item in self._queue.items():
            if is_known(item, freshness) and item_filter.may_hold(item):
                scored = self.score(item, now_ms, self._facts)
                if nodes is not None:
                    scored = scored._replace(matching=self._queue.count_among(item, nodes))
                if item_filter.holds(scored) and (nodes is None or scored.matching):
                    selected.append(scored)
        return sorted(selected, key=attrgetter("order"))

    def score(self, item: Item, now_ms: int, facts: Facts) -> ScoredItem:
        """Returns an item with its current score, state and mark."""
        mark = facts.winner(mark_key(item))
        path: Sequence[str] = ()
        if self._weights.domains:  # Few fleets have any, and each list scores all items.
            path = committed(facts).authority.path_of(item.domain) or (item.domain,)
        score = score_of(
            self._weights,
            item.kind,
            item.severity,
            (now_ms - item.since_ms) / 1000,
            item.nodes,
            item.extent,
            path,
        )
        return ScoredItem(item, score, state_of(mark.body() if mark else None, item, now_ms), mark)

    def messages(
        self, scored: Iterable[ScoredItem], facts: Facts | None = None
    ) -> Iterator[attention_pb2.AttentionItem]:
        """Converts items to messages. The marks are those in `facts`, or those of this reader."""
        freshness = self._freshness()
        for each in scored:
            yield _message_of(facts or self._facts, each, freshness)


def is_known(item: Item, freshness: Freshness) -> bool:
    """Tells whether an item is known to exist now. The connectivity of nodes is unknown while their controller cannot
    be reached. If it syncs periodically and is on time, what it last reported counts.
    """
    if not item.kind.needs_link or freshness.unreachable_since_ms(item.domain) is None:
        return True
    return not item.kind.by_timeout and bool(freshness.schedules(item.domain))


def _message_of(
    facts: Facts, scored: ScoredItem, freshness: Freshness
) -> attention_pb2.AttentionItem:
    item, score = scored.item, scored.score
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
        matching_node_count=scored.matching,
        examples=item.examples,
        state=int(scored.state),  # type: ignore[arg-type]
        etag=item_etag(facts, item),
        as_of_time=optional_timestamp(freshness.as_of_ms(item.domain)),
        unreachable_since_time=optional_timestamp(freshness.unreachable_since_ms(item.domain)),
    )
    if scored.mark is not None and applies_to(scored.mark.body(), item):
        message.mark.CopyFrom(scored.mark.body())
        message.mark_principal = scored.mark.principal
        message.mark_time.CopyFrom(effective_time(committed(facts), mark_key(item), scored.mark))
    return message


def mark_key(item: Item) -> Key[attention_pb2.AttentionMark]:
    """Returns the key that holds the mark of an item."""
    return Key(item.domain, item_name(item.id), ATTENTION_MARK)


def item_name(id_: str) -> str:
    """Returns the resource name of an item."""
    return f"attention/{id_}"


def item_etag(facts: Facts, item: Item) -> str:
    """Returns an etag that changes with each mark."""
    return compute_resource_etag(
        facts, siblings_by_key(facts, item.domain, item_name(item.id), [ATTENTION_MARK])
    )
