"""The items of the attention queue, kept up to date condition by condition.

Conditions are replaced by source: a check of a node, a conflict, or all links. Of each kind in each domain, at most
`group_threshold` conditions are shown as single items; more become one group item. So there are few items, however many
nodes there are, and readers look only at items. Little is stored for each condition, so that a million nodes with
problems fit into memory.

While a relay is away, the nodes that are away behind it have no items. The relay's item counts them, and is at least as
severe as each of them.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import NamedTuple

from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS, NODE_DISCONNECTED
from controller.features.attention.conditions import AttentionKind, Cause, Condition, item_id
from controller.fleet.attention.rules import Severity
from souverix.formatting import counted

#: How many members of a group are named.
EXAMPLES = 5

#: How many ended items are remembered for open watches: an hour of a busy fleet.
MAX_ENDED = 4096

#: A group's heap is rebuilt when it has this many outdated entries, plus one for each member.
STALE_ENTRIES = 64

_AWAY_KINDS = (NODE_AUTONOMOUS, NODE_DISCONNECTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Item(Condition):
    """One item of the queue. Two equal items have the same content."""

    id: str
    title: str = ""
    #: For a group, the members with the oldest conditions. Empty: a single item.
    examples: tuple[str, ...] = ()

    @property
    def is_group(self) -> bool:
        """Returns whether this item stands for many conditions."""
        return bool(self.examples)


class _Member(NamedTuple):
    """What is stored of a condition."""

    severity: int
    since_ms: int
    #: The full condition, while the members are shown as single items.
    condition: Condition | None
    #: The source from which `Describe` computes the condition again. Empty if it cannot.
    source: str
    #: As `Condition.relay`.
    relay: str


class _Bucket:
    """All conditions of one kind in one domain."""

    __slots__ = ("_order", "_severities", "is_grouped", "members")

    def __init__(self) -> None:
        self.members: dict[str, _Member] = {}
        self.is_grouped = False
        self._severities = [0] * (max(Severity) + 1)
        #: Heap of (since, subject), with outdated entries. None until it is needed.
        self._order: list[tuple[int, str]] | None = None

    def put(self, subject: str, member: _Member) -> None:
        before = self.members.get(subject)
        if before is not None:
            self._severities[before.severity] -= 1
        self.members[subject] = member
        self._severities[member.severity] += 1
        if self._order is not None and (before is None or before.since_ms != member.since_ms):
            heapq.heappush(self._order, (member.since_ms, subject))

    def drop(self, subject: str) -> None:
        member = self.members.pop(subject, None)
        if member is not None:
            self._severities[member.severity] -= 1

    @property
    def severity(self) -> Severity:
        """The highest severity."""
        return next(s for s in reversed(Severity) if self._severities[s])

    def group(self) -> None:
        """Drops the full conditions to save memory. They are computed again when there are few members again."""
        if not self.is_grouped:
            for subject, member in self.members.items():
                if member.source:
                    self.members[subject] = member._replace(condition=None)
        self.is_grouped = True

    def oldest(self, limit: int) -> list[tuple[int, str]]:
        """Returns the members with the oldest conditions, oldest first."""
        if self._order is None or len(self._order) > 2 * len(self.members) + STALE_ENTRIES:
            self._order = [(member.since_ms, s) for s, member in self.members.items()]
            heapq.heapify(self._order)
        entries: list[tuple[int, str]] = []
        while self._order and len(entries) < limit:
            entry = heapq.heappop(self._order)
            member = self.members.get(entry[1])
            if member is not None and member.since_ms == entry[0] and entry not in entries:
                entries.append(entry)
        for entry in entries:
            heapq.heappush(self._order, entry)
        return entries


#: Computes the conditions of a source again, for those whose texts were dropped, or never made.
Describe = Callable[[str], Iterable[Condition]]


class AttentionQueue:
    """The items of one controller."""

    def __init__(self, describe: Describe, group_threshold: int) -> None:
        self._describe = describe
        self._group_threshold = group_threshold
        self._buckets: dict[tuple[AttentionKind, str], _Bucket] = {}
        self._causes_by_source: dict[str, tuple[Cause, ...]] = {}
        #: The conditions that name a relay, and their causes by domain and subject of that relay.
        self._relayed: dict[Cause, _Member] = {}
        self._behind: dict[tuple[str, str], set[Cause]] = {}
        self._item_ids: dict[tuple[AttentionKind, str], tuple[str, ...]] = {}
        self._dirty: dict[tuple[AttentionKind, str], None] = {}
        self._items: dict[str, Item] = {}
        self._revisions: dict[str, int] = {}
        #: By id: the revision at which an item ended, and its domain.
        self._ended: dict[str, tuple[int, str]] = {}
        #: Increases with every change of an item.
        self.revision = 0
        #: Items that ended up to this revision may no longer be remembered.
        self.forgotten_revision = 0

    # Conditions.

    def put(self, source: str, conditions: Sequence[Condition]) -> None:
        """Replaces the conditions of a source."""
        previous = self._causes_by_source.get(source, ())
        if not conditions and not previous:
            return
        causes = tuple(condition.cause for condition in conditions)
        for cause in previous:
            if cause not in causes:
                self._drop(cause)
        for condition in conditions:
            bucket = self._bucket(condition.cause)
            since_ms = _as_first_seen(condition.cause, condition.since_ms, bucket)
            if since_ms != condition.since_ms:
                condition = replace(condition, since_ms=since_ms)
            own_source = source if condition.subject in (source, source.partition(":")[2]) else ""
            stored = None if own_source and bucket.is_grouped else condition
            member = _Member(condition.severity, since_ms, stored, own_source, condition.relay)
            self._add(condition.cause, member)
        if causes:
            self._causes_by_source[source] = causes
        else:
            del self._causes_by_source[source]

    def sources(self) -> list[str]:
        """Returns the sources that have conditions."""
        return list(self._causes_by_source)

    def put_member(
        self, source: str, cause: Cause, severity: int, since_ms: int, relay: str
    ) -> None:
        """Replaces the conditions of a source by one without texts. These are computed if it becomes a single item."""
        for previous in self._causes_by_source.get(source, ()):
            if previous != cause:
                self._drop(previous)
        self._causes_by_source[source] = (cause,)
        bucket = self._bucket(cause)
        since_ms = _as_first_seen(cause, since_ms, bucket)
        self._add(cause, _Member(severity, since_ms, None, source, relay))

    def _add(self, cause: Cause, member: _Member) -> None:
        if member.relay or cause in self._relayed:
            self._drop(cause)
        if member.relay:
            self._relayed[cause] = member
            self._behind.setdefault((cause.domain, member.relay), set()).add(cause)
            if self._touch_relay(cause.domain, member.relay):
                return
        self._bucket(cause).put(cause.subject, member)
        for behind in self._causes_behind(cause):
            self._bucket(behind).drop(behind.subject)

    def _drop(self, cause: Cause) -> None:
        self._bucket(cause).drop(cause.subject)
        if (member := self._relayed.pop(cause, None)) is not None:
            key = cause.domain, member.relay
            self._behind[key].remove(cause)
            if not self._behind[key]:
                del self._behind[key]
            self._touch_relay(*key)
        elif (causes := self._causes_behind(cause)) and not self._touch_relay(*cause[1:]):
            for behind in causes:
                self._bucket(behind).put(behind.subject, self._relayed[behind])

    def _touch_relay(self, domain: str, relay: str) -> bool:
        """Returns whether a relay is away. If so, its item is refreshed."""
        for kind in _AWAY_KINDS:
            bucket = self._buckets.get((kind, domain))
            member = bucket.members.get(relay) if bucket is not None else None
            if member is not None and not member.relay:
                self._dirty[kind, domain] = None
                return True
        return False

    def _causes_behind(self, cause: Cause) -> Collection[Cause]:
        """Returns the causes for which the item of a cause stands, too. Relays do not connect through relays."""
        is_relay = cause.kind in _AWAY_KINDS and cause not in self._relayed
        return self._behind.get(cause[1:], ()) if is_relay else ()

    def since_of(self, cause: Cause) -> int | None:
        """Returns when a condition began, or None if it does not exist."""
        bucket = self._buckets.get((cause.kind, cause.domain))
        member = bucket.members.get(cause.subject) if bucket is not None else None
        member = member or self._relayed.get(cause)
        return member.since_ms if member is not None else None

    def is_active(self, cause: Cause) -> bool:
        """Returns whether a condition exists, as a single item or in a group. Also accepts the cause of a group."""
        return self.since_of(cause) is not None or item_id(cause) in self._items

    def has_any(self, kind: AttentionKind, domain: str) -> bool:
        """Returns whether there is a condition of this kind in a domain."""
        bucket = self._buckets.get((kind, domain))
        return bucket is not None and bool(bucket.members)

    def subjects_of(self, kind: AttentionKind, domain: str) -> list[str]:
        """Returns the subjects with a condition of this kind in a domain."""
        bucket = self._buckets.get((kind, domain))
        return list(bucket.members) if bucket is not None else []

    # Items.

    @property
    def is_refreshed(self) -> bool:
        """Whether the items show all conditions."""
        return not self._dirty

    def refresh(self, max_described: float = math.inf) -> None:
        """Brings the items up to date. The time grows with the number of changed kinds and domains.

        Once `max_described` conditions have got their texts, single items stay as they are until a later call.
        """
        for bucket_key in list(self._dirty):
            bucket = self._buckets[bucket_key]
            if not self._is_group(bucket_key):
                bucket.is_grouped = False
                if max_described > 0:
                    max_described -= self._describe_members(bucket_key, max_described)
                if max_described <= 0:
                    continue
            del self._dirty[bucket_key]
            current = {item.id: item for item in self._items_of(bucket_key)}
            for old_id in self._item_ids.get(bucket_key, ()):
                if old_id not in current:
                    self._end(old_id)
            for id_, item in current.items():
                if self._items.get(id_) != item:
                    self._items[id_] = item
                    self.touch(id_)
            if current:
                self._item_ids[bucket_key] = tuple(current)
            else:
                self._item_ids.pop(bucket_key, None)
                self._buckets.pop(bucket_key, None)

    def touch(self, id_: str) -> None:
        """Marks an item as changed, for a change that is not stored here, such as an operator's mark."""
        if id_ in self._items:
            self.revision += 1
            self._revisions[id_] = self.revision
            self._ended.pop(id_, None)

    def get(self, id_: str) -> Item | None:
        """Returns an item, or None if the id is unknown."""
        return self._items.get(id_)

    def count_among(self, item: Item, nodes: set[str]) -> int:
        """Returns for how many of some nodes ("nodes/{id}") an item stands: itself, as a group, or as their relay."""
        bucket = self._buckets.get((item.kind, item.domain)) if item.is_group else None
        subjects = {item.subject} if bucket is None else bucket.members.keys()
        relays = [item.subject] if bucket is None else {r for _, r in self._behind if r in subjects}
        behind = (c for r in relays for c in self._causes_behind(Cause(item.kind, item.domain, r)))
        return len(subjects & nodes) + sum(cause.subject in nodes for cause in behind)

    def revision_of(self, id_: str) -> int:
        """Returns the revision of an item's last change."""
        return self._revisions[id_]

    def items(self) -> Iterator[Item]:
        """Yields all items, in no particular order."""
        return iter(list(self._items.values()))

    def ended_after(self, revision: int) -> dict[str, str]:
        """Returns the domains of the items that ended after a revision, by id."""
        return {
            id_: domain for id_, (ended_at, domain) in self._ended.items() if ended_at > revision
        }

    def _end(self, id_: str) -> None:
        domain = self._items.pop(id_).domain
        del self._revisions[id_]
        self.revision += 1
        self._ended.pop(id_, None)
        self._ended[id_] = (self.revision, domain)
        if len(self._ended) > MAX_ENDED:
            oldest = next(iter(self._ended))
            self.forgotten_revision, _ = self._ended.pop(oldest)

    def _bucket(self, cause: Cause) -> _Bucket:
        bucket_key = cause[:2]
        self._dirty[bucket_key] = None
        bucket = self._buckets.get(bucket_key)
        if bucket is None:
            bucket = self._buckets[bucket_key] = _Bucket()
        return bucket

    def _is_group(self, bucket_key: tuple[AttentionKind, str]) -> bool:
        members = self._buckets[bucket_key].members
        return len(members) > self._group_threshold and bool(bucket_key[0].group)

    def _items_of(self, bucket_key: tuple[AttentionKind, str]) -> Iterator[Item]:
        bucket = self._buckets[bucket_key]
        if self._is_group(bucket_key):
            bucket.group()
            behind = [
                severity
                for domain, relay in self._behind
                if domain == bucket_key[1] and relay in bucket.members
                for severity in self._severities_behind(Cause(*bucket_key, relay))
            ]
            yield _group(bucket_key, bucket, behind)
            return
        for member in bucket.members.values():
            if member.condition is not None:
                yield _single(member.condition, self._severities_behind(member.condition.cause))

    def _severities_behind(self, cause: Cause) -> list[int]:
        return [self._relayed[behind].severity for behind in self._causes_behind(cause)]

    def _describe_members(self, bucket_key: tuple[AttentionKind, str], limit: float) -> int:
        """Gives at most `limit` members their texts. Returns how many had none."""
        members = self._buckets[bucket_key].members
        lacking = [(s, member) for s, member in members.items() if member.condition is None]
        for number, (subject, member) in enumerate(lacking):
            if number >= limit:
                break
            cause = Cause(*bucket_key, subject)
            condition = next((c for c in self._describe(member.source) if c.cause == cause), None)
            if condition is None:  # It has ended meanwhile.
                self._drop(cause)
            else:
                condition = replace(condition, since_ms=member.since_ms)
                members[subject] = member._replace(condition=condition)
        return len(lacking)


def _as_first_seen(cause: Cause, since_ms: int, bucket: _Bucket) -> int:
    """Returns since when a condition exists. If no fact dates it, that is when it was first seen."""
    member = None if cause.kind.dated else bucket.members.get(cause.subject)
    return since_ms if member is None else min(member.since_ms, since_ms)


def _single(condition: Condition, behind: Sequence[int]) -> Item:
    """`behind` has the severities of the nodes that are away behind the subject."""
    if behind:
        relay = condition.subject.partition("/")[2]
        condition = replace(
            condition,
            message=f"{condition.message}; {counted(len(behind), 'node')} behind this relay cannot be reached",
            next_step=f"souverixctl get nodes --domain {condition.domain} --filter relay={relay}",
            nodes=condition.nodes + len(behind),
            severity=Severity(max(condition.severity, *behind)),
        )
    content = {each.name: getattr(condition, each.name) for each in fields(Condition)}
    about = condition.about or condition.subject.partition("/")[2].partition("/")[0]
    title = condition.kind.title.format(id=about, domain=condition.domain)
    return Item(**content, id=item_id(condition.cause), title=title)


def _group(bucket_key: tuple[AttentionKind, str], bucket: _Bucket, behind: Sequence[int]) -> Item:
    kind, domain = bucket_key
    cause = Cause(kind, domain, f"domains/{domain}")
    oldest = bucket.oldest(EXAMPLES)
    since_ms = oldest[0][0]
    count = len(bucket.members)
    since = datetime.fromtimestamp(since_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    more = f"; {counted(len(behind), 'more node')} behind them cannot be reached" if behind else ""
    title = kind.group.format(count=count, domain=domain)
    return Item(
        *cause,
        Severity(max([bucket.severity, *behind])),
        since_ms,
        f"{title}, the first since {since}{more}",
        f"souverixctl {kind.group_step.format(domain=domain)}",
        nodes=count + len(behind),
        id=item_id(cause),
        title=title,
        examples=tuple(subject for _, subject in oldest),
    )
