"""The in-memory attention queue, which incrementally turns conditions into items.

Each condition belongs to a source, such as one check on one node. Evaluating a source replaces all its conditions.
Conditions are bucketed by kind and domain. A bucket with up to `group_threshold` conditions yields one item per
condition, and a larger bucket yields a single group item. The number of items therefore stays small regardless of fleet
size.

Node conditions that are found in bulk are *packed* into arrays. A condition is unpacked into an object when it needs
individual treatment: its bucket is too small for a group, its node gets a full check, or it involves a relay.
Invariant: a source's condition is either packed or an object, never both.

While a relay is offline, the offline nodes behind it have no items of their own. The relay's item includes them in its
node count, and is at least as severe as any of them.

For example, with a threshold of 20, 25 disconnected nodes in a domain produce one group item. When five reconnect, the
group item ends and 20 individual items appear. This design is specific to Souverix.
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import NamedTuple

import numpy as np

from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS, NODE_DISCONNECTED
from controller.features.attention.conditions import AttentionKind, Cause, Condition, item_id
from controller.features.attention.node_check import Times
from controller.features.attention.packed_conditions import PackedConditions
from controller.fleet.attention.rules import Severity
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.row_groups import Rows
from souverix.formatting import format_count

#: Maximum number of example members listed in a group item.
MAX_EXAMPLES = 5

#: Maximum number of ended items retained for resuming watches (about an hour's worth in a busy fleet).
MAX_ENDED_ITEMS = 4096

#: A bucket's heap is rebuilt when its stale entries outnumber its members by more than this margin.
MAX_STALE_HEAP_ENTRIES = 64

#: Summarizing this many packed conditions takes about as long as computing one description.
PACKED_PER_DESCRIPTION = 4096

_OFFLINE_KINDS = (NODE_AUTONOMOUS, NODE_DISCONNECTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueItem(Condition):
    """An attention item, which represents one condition or a group of conditions. Items compare by value."""

    id: str
    title: str = ""
    #: The subjects of a group's oldest conditions. Empty if the item is not a group.
    examples: tuple[str, ...] = ()
    #: The number of conditions that the title refers to. Unlike `nodes`, it excludes the nodes behind a relay.
    condition_count: int = 1

    @property
    def is_group(self) -> bool:
        """Whether this item represents a group of conditions."""
        return bool(self.examples)


class _Member(NamedTuple):
    """The compact form in which a condition is stored in a bucket."""

    severity: int
    since_ms: int
    #: The full condition, or None if it has not been computed or was discarded when the bucket was grouped.
    condition: Condition | None
    #: The source from which the full condition can be recomputed, or empty if that is not possible.
    source: str
    #: See `Condition.relay`.
    relay: str


class _Bucket:
    """The conditions of one kind in one domain, except for the packed ones."""

    __slots__ = ("_heap", "_severity_counts", "is_grouped", "members")

    def __init__(self) -> None:
        self.members: dict[str, _Member] = {}
        self.is_grouped = False
        self._severity_counts = [0] * (max(Severity) + 1)
        #: Lazily built heap of (since_ms, subject). May contain stale entries.
        self._heap: list[tuple[int, str]] | None = None

    def put(self, subject: str, member: _Member) -> None:
        previous_member = self.members.get(subject)
        if previous_member is not None:
            self._severity_counts[previous_member.severity] -= 1
        self.members[subject] = member
        self._severity_counts[member.severity] += 1
        if self._heap is not None and (previous_member is None or previous_member.since_ms != member.since_ms):
            heapq.heappush(self._heap, (member.since_ms, subject))

    def drop(self, subject: str) -> None:
        member = self.members.pop(subject, None)
        if member is not None:
            self._severity_counts[member.severity] -= 1

    @property
    def severity(self) -> int:
        """The highest severity of any member, or 0 if there are none."""
        return next((level for level in reversed(Severity) if self._severity_counts[level]), 0)

    def group(self) -> None:
        """Marks the bucket as grouped, and saves memory by discarding the conditions that can be recomputed."""
        if not self.is_grouped:
            for subject, member in self.members.items():
                if member.source:
                    self.members[subject] = member._replace(condition=None)
        self.is_grouped = True

    def oldest(self, limit: int) -> list[tuple[int, str]]:
        """Returns the members with the oldest conditions, oldest first."""
        if self._heap is None or len(self._heap) > 2 * len(self.members) + MAX_STALE_HEAP_ENTRIES:
            self._heap = [(member.since_ms, subject) for subject, member in self.members.items()]
            heapq.heapify(self._heap)
        entries: list[tuple[int, str]] = []
        while self._heap and len(entries) < limit:
            entry = heapq.heappop(self._heap)
            member = self.members.get(entry[1])
            if member is not None and member.since_ms == entry[0] and entry not in entries:
                entries.append(entry)
        for entry in entries:
            heapq.heappush(self._heap, entry)
        return entries


#: A function that recomputes a source's full conditions, including their descriptions.
DescribeSource = Callable[[str], Iterable[Condition]]


class AttentionQueue:
    """Stores a controller's active conditions and the attention items derived from them.

    `columns` is the node table that `put_rows` and `clear_rows` refer to.
    """

    def __init__(self, describe: DescribeSource, group_threshold: int, columns: NodeColumns | None = None) -> None:
        self._columns = NodeColumns() if columns is None else columns
        self._describe = describe
        self._group_threshold = group_threshold
        self._buckets: dict[tuple[AttentionKind, str], _Bucket] = {}
        self._causes_by_source: dict[str, tuple[Cause, ...]] = {}
        self._packed: dict[AttentionKind, PackedConditions] = {}
        #: The rows of the node sources in `_causes_by_source`, by source prefix.
        self._unpacked_rows: dict[str, set[int]] = {}
        #: Conditions of nodes behind a relay, and an index of their causes by the relay's (domain, subject).
        self._relayed_members: dict[Cause, _Member] = {}
        self._causes_by_relay: dict[tuple[str, str], set[Cause]] = {}
        self._item_ids: dict[tuple[AttentionKind, str], tuple[str, ...]] = {}
        self._dirty_buckets: dict[tuple[AttentionKind, str], None] = {}
        self._items: dict[str, QueueItem] = {}
        self._revisions: dict[str, int] = {}
        #: Maps each ended item's ID to the revision at which it ended and its domain.
        self._ended_items: dict[str, tuple[int, str]] = {}
        #: Incremented whenever an item changes.
        self.revision = 0
        #: Items that ended at or before this revision may have been evicted, so watches cannot resume from earlier
        #: revisions.
        self.compacted_revision = 0

    # Conditions.

    def put(self, source: str, conditions: Sequence[Condition]) -> None:
        """Replaces the conditions of a source."""
        self._unpack_source(source)
        previous_causes = self._causes_by_source.get(source, ())
        if not conditions and not previous_causes:
            return
        causes = tuple(condition.cause for condition in conditions)
        for cause in previous_causes:
            if cause not in causes:
                self._drop(cause)
        for condition in conditions:
            bucket = self._bucket_for_update(condition.cause)
            since_ms = _resolve_start_ms(condition.cause, condition.since_ms, bucket)
            if since_ms != condition.since_ms:
                condition = replace(condition, since_ms=since_ms)
            recompute_source = source if condition.subject in (source, source.partition(":")[2]) else ""
            stored_condition = None if recompute_source and bucket.is_grouped else condition
            member = _Member(condition.severity, since_ms, stored_condition, recompute_source, condition.relay)
            self._add(condition.cause, member)
        self._set_causes(source, causes)

    def sources(self) -> list[str]:
        """Returns the sources that have conditions, except for packed ones."""
        return list(self._causes_by_source)

    def put_rows(self, prefix: str, kind: AttentionKind, rows: Rows, severities: Column, since_ms: Times) -> None:
        """Replaces the conditions of a node check with one condition per node, which is described only if needed.

        Args:
            prefix: The check's source prefix. A kind must always come from the same check.
            kind: The kind of the conditions.
            rows: The nodes' rows, in ascending order.
            severities: Each condition's `Severity` value.
            since_ms: When each problem started, in milliseconds since the epoch.
        """
        if not len(rows):
            return
        is_object = np.isin(rows, self._select_unpacked(prefix, rows))
        if kind in _OFFLINE_KINDS:
            is_object |= self._columns.column("relay", rows) != 0
            relay_ids = [relay.partition("/")[2] for _, relay in self._causes_by_relay]
            is_object |= np.isin(self._columns.ids.column(rows), np.array(relay_ids, "S"))
        if kind not in self._packed:
            self._packed[kind] = PackedConditions(self._columns, prefix, keeps_first_time=not kind.has_start_time)
        for packed_kind, packed in self._list_packed(prefix):
            if packed_kind is kind:
                domains = packed.put(rows[~is_object], severities[~is_object], since_ms[~is_object])
            else:
                domains = packed.drop(rows[~is_object])
            self._mark_dirty(packed_kind, domains)
        for index in np.flatnonzero(is_object).tolist():
            self._put_row(prefix, kind, rows.item(index), severities.item(index), since_ms.item(index))

    def clear_rows(self, prefix: str, rows: Rows) -> None:
        """Removes the conditions of the node check with this source prefix from `rows`, which must be sorted."""
        for kind, packed in self._list_packed(prefix):
            self._mark_dirty(kind, packed.drop(rows))
        for row in self._select_unpacked(prefix, rows):
            self.put(prefix + self._get_subject(row), ())

    def _put_row(self, prefix: str, kind: AttentionKind, row: int, severity: int, since_ms: int) -> None:
        """Like `put_rows`, for one condition that must be an object."""
        cause = Cause(kind, self._columns.get_value("domain", row), self._get_subject(row))
        relay = self._columns.get_value("relay", row) if kind in _OFFLINE_KINDS else ""
        self._unpack(prefix, row)
        source = prefix + cause.subject
        for previous_cause in self._causes_by_source.get(source, ()):
            if previous_cause != cause:
                self._drop(previous_cause)
        self._set_causes(source, (cause,))
        since_ms = _resolve_start_ms(cause, since_ms, self._bucket_for_update(cause))
        self._add(cause, _Member(severity, since_ms, None, source, relay and f"nodes/{relay}"))

    def _set_causes(self, source: str, causes: tuple[Cause, ...]) -> None:
        prefix, _, node_id = source.partition("nodes/")
        row = self._columns.ids.find_row(node_id) if prefix.endswith(":") else None
        if causes:
            self._causes_by_source[source] = causes
            if row is not None:
                self._unpacked_rows.setdefault(prefix, set()).add(row)
        else:
            del self._causes_by_source[source]
            if row is not None:
                self._unpacked_rows.get(prefix, set()).discard(row)

    def _add(self, cause: Cause, member: _Member) -> None:
        """Stores a condition. Conditions of nodes behind an offline relay are folded into the relay's item."""
        if member.relay or cause in self._relayed_members:
            self._drop(cause)
        if member.relay:
            self._unpack_source(member.source.removesuffix(cause.subject) + member.relay)
            self._relayed_members[cause] = member
            self._causes_by_relay.setdefault((cause.domain, member.relay), set()).add(cause)
            if self._touch_relay(cause.domain, member.relay):
                return
        self._bucket_for_update(cause).put(cause.subject, member)
        for relayed_cause in self._causes_behind(cause):
            self._bucket_for_update(relayed_cause).drop(relayed_cause.subject)

    def _drop(self, cause: Cause) -> None:
        """Removes a condition. If a relay is back online, the offline nodes behind it get their own items again."""
        self._bucket_for_update(cause).drop(cause.subject)
        if (member := self._relayed_members.pop(cause, None)) is not None:
            key = cause.domain, member.relay
            self._causes_by_relay[key].remove(cause)
            if not self._causes_by_relay[key]:
                del self._causes_by_relay[key]
            self._touch_relay(*key)
        elif (causes := self._causes_behind(cause)) and not self._touch_relay(*cause[1:]):
            for relayed_cause in causes:
                self._bucket_for_update(relayed_cause).put(relayed_cause.subject, self._relayed_members[relayed_cause])

    def _touch_relay(self, domain: str, relay: str) -> bool:
        """Marks a relay's item for refresh if the relay is offline. Returns whether it is offline."""
        for kind in _OFFLINE_KINDS:
            bucket = self._buckets.get((kind, domain))
            member = bucket.members.get(relay) if bucket is not None else None
            if member is not None and not member.relay:
                self._dirty_buckets[kind, domain] = None
                return True
        return False

    def _causes_behind(self, cause: Cause) -> Collection[Cause]:
        """Returns the condition keys of the nodes behind an offline relay.

        The result is empty if `cause` is not about an offline relay. Relays are never nested.
        """
        is_relay = cause.kind in _OFFLINE_KINDS and cause not in self._relayed_members
        return self._causes_by_relay.get(cause[1:], ()) if is_relay else ()

    def start_time_ms(self, cause: Cause) -> int | None:
        """Returns when a condition started, or None if it does not exist."""
        bucket = self._buckets.get((cause.kind, cause.domain))
        member = bucket.members.get(cause.subject) if bucket is not None else None
        member = member or self._relayed_members.get(cause)
        if member is not None:
            return member.since_ms
        if cause.kind not in self._packed:
            return None
        row = self._columns.ids.find_row(cause.subject.removeprefix("nodes/"))
        entry = None if row is None else self._packed[cause.kind].get(row)
        return entry.since_ms if entry is not None and entry.domain == cause.domain else None

    def is_active(self, cause: Cause) -> bool:
        """Returns whether `cause` identifies an existing condition or group item."""
        return self.start_time_ms(cause) is not None or item_id(cause) in self._items

    def has_any(self, kind: AttentionKind, domain: str) -> bool:
        """Returns whether there is a condition of this kind in a domain."""
        return self._count_members((kind, domain)) > 0

    # Packed conditions.

    def _list_packed(self, prefix: str) -> list[tuple[AttentionKind, PackedConditions]]:
        return [entry for entry in self._packed.items() if entry[1].source_prefix == prefix]

    def _get_packed_rows(self, kind: AttentionKind, domain: str) -> Rows:
        packed = self._packed.get(kind)
        return np.zeros(0, np.int64) if packed is None else packed.get_rows(domain)

    def _select_unpacked(self, prefix: str, rows: Rows) -> list[int]:
        unpacked_rows = self._unpacked_rows.get(prefix)
        return sorted(unpacked_rows.intersection(rows.tolist())) if unpacked_rows else []

    def _unpack_source(self, source: str) -> None:
        prefix, _, node_id = source.partition("nodes/")
        if self._list_packed(prefix) and (row := self._columns.ids.find_row(node_id)) is not None:
            self._unpack(prefix, row)

    def _unpack(self, prefix: str, row: int) -> None:
        """Turns a node check's condition into an object, if it is packed."""
        for kind, packed in self._list_packed(prefix):
            if (entry := packed.get(row)) is not None:
                packed.drop(np.array([row]))
                cause = Cause(kind, entry.domain, self._get_subject(row))
                source = prefix + cause.subject
                self._set_causes(source, (cause,))
                self._add(cause, _Member(entry.severity, entry.since_ms, None, source, ""))

    def _get_subject(self, row: int) -> str:
        return f"nodes/{self._columns.ids.get_id(row)}"

    # Items.

    @property
    def is_refreshed(self) -> bool:
        """Whether the items reflect all current conditions."""
        return not self._dirty_buckets

    def refresh(self, max_described: float = math.inf) -> None:
        """Rebuilds the items of every bucket that has changed.

        At most `max_described` descriptions are computed. After that, ungrouped buckets and very large groups are left
        for a later call.
        """
        for bucket_key in list(self._dirty_buckets):
            bucket = self._buckets[bucket_key]
            packed_rows = self._get_packed_rows(*bucket_key)
            if not self._is_group(bucket_key):
                bucket.is_grouped = False
                if max_described > 0:
                    for row in packed_rows.tolist():
                        self._unpack(self._packed[bucket_key[0]].source_prefix, row)
                    max_described -= self._describe_members(bucket_key, max_described)
                if max_described <= 0:
                    continue
            elif cost := len(packed_rows) // PACKED_PER_DESCRIPTION:
                if max_described <= 0:
                    continue
                max_described -= cost
            del self._dirty_buckets[bucket_key]
            self._replace_items(bucket_key)

    def _replace_items(self, bucket_key: tuple[AttentionKind, str]) -> None:
        current_items = {item.id: item for item in self._build_items(bucket_key)}
        for old_id in self._item_ids.get(bucket_key, ()):
            if old_id not in current_items:
                self._remove_item(old_id)
        for id_, item in current_items.items():
            if self._items.get(id_) != item:
                self._items[id_] = item
                self.touch(id_)
        if current_items:
            self._item_ids[bucket_key] = tuple(current_items)
        else:
            self._item_ids.pop(bucket_key, None)
            self._buckets.pop(bucket_key, None)

    def touch(self, id_: str) -> None:
        """Bumps an item's revision to notify watchers of a change, including an external change such as a new mark."""
        if id_ in self._items:
            self.revision += 1
            self._revisions[id_] = self.revision
            self._ended_items.pop(id_, None)

    def get(self, id_: str) -> QueueItem | None:
        """Returns an item, or None if the ID is unknown."""
        return self._items.get(id_)

    def count_covered_nodes(self, item: QueueItem, nodes: set[str]) -> int:
        """Counts the `nodes` ("nodes/{id}") that an item covers directly, as group members, or through their relay."""
        bucket = self._buckets.get((item.kind, item.domain)) if item.is_group else None
        subjects = {item.subject} if bucket is None else bucket.members.keys()
        relays = (
            [item.subject] if bucket is None else {relay for _, relay in self._causes_by_relay if relay in subjects}
        )
        relayed_causes = (
            relayed_cause
            for relay in relays
            for relayed_cause in self._causes_behind(Cause(item.kind, item.domain, relay))
        )
        count = len(subjects & nodes) + sum(cause.subject in nodes for cause in relayed_causes)
        if item.is_group:
            packed_rows = self._get_packed_rows(item.kind, item.domain)
            count += len(nodes.intersection(self._columns.subjects(packed_rows)))
        return count

    def item_revision(self, id_: str) -> int:
        """Returns the revision of an item's last change."""
        return self._revisions[id_]

    def items(self) -> Iterator[QueueItem]:
        """Yields all items, in no particular order."""
        return iter(list(self._items.values()))

    def ended_after(self, revision: int) -> dict[str, str]:
        """Returns a map from item ID to domain for the items that ended after `revision`."""
        return {id_: domain for id_, (ended_at, domain) in self._ended_items.items() if ended_at > revision}

    def _remove_item(self, id_: str) -> None:
        domain = self._items.pop(id_).domain
        del self._revisions[id_]
        self.revision += 1
        self._ended_items.pop(id_, None)
        self._ended_items[id_] = (self.revision, domain)
        if len(self._ended_items) > MAX_ENDED_ITEMS:
            oldest_id = next(iter(self._ended_items))
            self.compacted_revision, _ = self._ended_items.pop(oldest_id)

    def _bucket_for_update(self, cause: Cause) -> _Bucket:
        """Returns the bucket for a condition's kind and domain, creating it if necessary, and marks it as dirty."""
        bucket_key = cause[:2]
        self._dirty_buckets[bucket_key] = None
        bucket = self._buckets.get(bucket_key)
        if bucket is None:
            bucket = self._buckets[bucket_key] = _Bucket()
        return bucket

    def _mark_dirty(self, kind: AttentionKind, domains: Iterable[str]) -> None:
        for domain in sorted(domains):
            self._bucket_for_update(Cause(kind, domain, ""))

    def _count_members(self, bucket_key: tuple[AttentionKind, str]) -> int:
        bucket = self._buckets.get(bucket_key)
        return len(bucket.members) + len(self._get_packed_rows(*bucket_key)) if bucket else 0

    def _is_group(self, bucket_key: tuple[AttentionKind, str]) -> bool:
        is_large = self._count_members(bucket_key) > self._group_threshold
        return is_large and bool(bucket_key[0].group_title)

    def _build_items(self, bucket_key: tuple[AttentionKind, str]) -> Iterator[QueueItem]:
        """Yields a single group item for a large bucket, and otherwise one item per condition."""
        bucket = self._buckets[bucket_key]
        if self._is_group(bucket_key):
            bucket.group()
            relayed_severities = [
                severity
                for domain, relay in self._causes_by_relay
                if domain == bucket_key[1] and relay in bucket.members
                for severity in self._severities_behind(Cause(*bucket_key, relay))
            ]
            yield _build_group_item(bucket_key, bucket, self._packed.get(bucket_key[0]), relayed_severities)
            return
        for member in bucket.members.values():
            if member.condition is not None:
                yield _build_single_item(member.condition, self._severities_behind(member.condition.cause))

    def _severities_behind(self, cause: Cause) -> list[int]:
        """Returns the severities of the offline nodes behind the relay identified by `cause`."""
        return [self._relayed_members[relayed_cause].severity for relayed_cause in self._causes_behind(cause)]

    def _describe_members(self, bucket_key: tuple[AttentionKind, str], limit: float) -> int:
        """Computes up to `limit` missing descriptions in a bucket. Returns how many were missing beforehand."""
        members = self._buckets[bucket_key].members
        undescribed_members = [(name, member) for name, member in members.items() if member.condition is None]
        for index, (subject, member) in enumerate(undescribed_members):
            if index >= limit:
                break
            cause = Cause(*bucket_key, subject)
            condition = next(
                (candidate for candidate in self._describe(member.source) if candidate.cause == cause), None
            )
            if condition is None:  # The condition has ended in the meantime.
                self._drop(cause)
            else:
                condition = replace(condition, since_ms=member.since_ms)
                members[subject] = member._replace(condition=condition)
        return len(undescribed_members)


def _resolve_start_ms(cause: Cause, since_ms: int, bucket: _Bucket) -> int:
    """Returns a condition's start time. Kinds without a recorded start time keep the time they were first seen."""
    member = None if cause.kind.has_start_time else bucket.members.get(cause.subject)
    return since_ms if member is None else min(member.since_ms, since_ms)


def _build_single_item(condition: Condition, relayed_severities: Sequence[int]) -> QueueItem:
    """Builds the item for one condition. For a relay, `relayed_severities` has one entry per offline node."""
    if relayed_severities:
        relay = condition.subject.partition("/")[2]
        condition = replace(
            condition,
            message=f"{condition.message}; {format_count(len(relayed_severities), 'node')} "
            "behind this relay cannot be reached",
            next_step=f"souverixctl get nodes --domain {condition.domain} --filter relay={relay}",
            nodes=condition.nodes + len(relayed_severities),
            severity=Severity(max(condition.severity, *relayed_severities)),
        )
    content = {field.name: getattr(condition, field.name) for field in fields(Condition)}
    display_id = condition.about or condition.subject.partition("/")[2].partition("/")[0]
    title = condition.kind.title.format(id=display_id, domain=condition.domain)
    return QueueItem(**content, id=item_id(condition.cause), title=title)


def _build_group_item(
    bucket_key: tuple[AttentionKind, str],
    bucket: _Bucket,
    packed: PackedConditions | None,
    relayed_severities: Sequence[int],
) -> QueueItem:
    """Builds one attention item that summarizes all conditions of a kind in a domain."""
    kind, domain = bucket_key
    cause = Cause(kind, domain, f"domains/{domain}")
    count, severity, oldest = len(bucket.members), bucket.severity, bucket.oldest(MAX_EXAMPLES)
    if packed is not None:
        count += len(packed.get_rows(domain))
        severity = max(severity, packed.find_max_severity(domain))
        oldest = sorted(oldest + packed.find_oldest(domain, MAX_EXAMPLES))[:MAX_EXAMPLES]
    since_ms = oldest[0][0]
    since = datetime.fromtimestamp(since_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    relay_note = (
        f"; {format_count(len(relayed_severities), 'more node')} behind these relays cannot be reached"
        if relayed_severities
        else ""
    )
    title = kind.group_title.format(count=count, domain=domain)
    return QueueItem(
        *cause,
        Severity(max([severity, *relayed_severities])),
        since_ms,
        f"{title}, starting at {since}{relay_note}",
        f"souverixctl {kind.group_next_step.format(domain=domain)}",
        nodes=count + len(relayed_severities),
        id=item_id(cause),
        title=title,
        examples=tuple(subject for _, subject in oldest),
        condition_count=count,
    )
