"""Computes the value of a key from its stamped siblings, field by field.

Invariant: a field has the value of a change that no other change to that field has replaced. A change replaces those
that its writer had seen. If several changes remain and disagree, a protection or else precedence picks the winner, and
the others are *overruled*: the key has an open conflict.

For example, both sides have write A1, which set `trunk` and `ttl`. Each value is followed by its stamp:

    write  context    trunk          ttl                        value that readers get
    A2     {A1}       primary (A1)   60 (A2)
    B1     {A1}       backup (B1)    30 (A1)                    backup, 60. Each side has replaced one change of A1.
    B2     {B1}       backup (B1)    45 (B2)                    backup, 45. A2 is overruled in `ttl`.
    A3     {A2, B2}   spare (A3)     45 (B2), overruled 60 (A2) spare, 45. The conflict in `ttl` is still open.

The result is a pure function of the siblings and their precedence, and is never written back automatically. Voids,
restores and pruning therefore only need to get the siblings right.

This is an observed-remove map of multi-value registers (Almeida et al., "Delta State Replicated Data Types", 2018), in
which each event contains its writer's whole state.
"""

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final, NamedTuple

from federation.events.aliases import supersedes
from federation.events.aspects import ROLE_BINDING
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin
from federation.events.merge import Precedence, Rank, Siblings, drop_repeated_requests
from federation.fields.documents import (
    STAMPED_ASPECTS,
    Document,
    Path,
    Settings,
    copy_field,
    digest_path,
    is_object,
    is_within,
    iter_differences,
    to_document,
)
from federation.fields.protections import MEMBERS_PATH, ROLE_PATH, find_protection
from federation.fields.stamps import Candidate, StampedValue, isolate_field, read_stamped
from federation.fields.validation import Violation, find_violation
from souverix.unknown_fields import has_unknown_fields, serialize_canonical

#: Number of cached results. A key keeps its siblings until its next write, and is read many times in between.
_CACHE_SIZE: Final = 4096


class FieldConflict(NamedTuple):
    """Concurrent changes that gave one field different values."""

    path: Path
    #: The change whose value is in effect. None if a protection accepts no value, so that the field is unset.
    winner: Write | None
    overruled: tuple[Write, ...]
    #: True if a protection has ruled out a value. Otherwise, precedence alone has decided.
    is_protection: bool


class FieldMerge(NamedTuple):
    """The outcome of merging a key's siblings. The key has an open conflict if and only if there are `sides`."""

    #: The top-ranked sibling that has the merged value. If none has it, the top-ranked sibling with that body.
    value: Write
    conflicts: tuple[FieldConflict, ...] = ()
    #: Set if the merged value is invalid.
    violation: Violation | None = None
    #: The fields that the conflict is about.
    paths: tuple[Path, ...] = ()
    #: For each writer in the conflict, its latest change to `paths`, with the merged value as its body, except that
    #: `paths` have that writer's values. Writers that were overruled least come first.
    sides: Siblings = ()


#: Each sibling, with its changes to one field.
type _Offers = list[tuple[Write, list[Candidate]]]


class _Holder(NamedTuple):
    """One sibling's version of the object that is being merged."""

    write: Write
    stamps: StampedValue
    document: Document
    source: Any


def is_concurrent(siblings: Siblings) -> bool:
    """Returns whether a key's value depends on a merge. If not, the only sibling is the value, and has no conflict."""
    return len(siblings) > 1 or (bool(siblings) and siblings[0].has_overruled)


_cache: Final[OrderedDict[tuple[Key, Siblings], tuple[FieldMerge | None, list[tuple[Write, Precedence]]]]] = (
    OrderedDict()
)


def merge_fields(key: Key, siblings: Siblings, rank: Rank) -> FieldMerge | None:
    """Merges a key's siblings. Returns None if there is nothing to merge, or if one whole value must win."""
    if key.aspect not in STAMPED_ASPECTS or not is_concurrent(siblings):
        return None
    entry = _cache.pop((key, siblings), None)
    # A timestamp cap or an authority transfer can change the outcome without a write to the key.
    if entry is None or any(rank(key, change) != precedence for change, precedence in entry[1]):
        join = Join.start(key, siblings, rank, keeps_stamps=False)
        entry = (join.build_merge(), list(join.precedences.values())) if join else (None, [])
    _cache[key, siblings] = entry
    if len(_cache) > _CACHE_SIZE:
        _cache.popitem(last=False)
    return entry[0]


class Join:
    """One merge of a key's siblings. With `keeps_stamps`, `value` also gets the stamps of all fields."""

    def __init__(self, key: Key, holders: list[_Holder], rank: Rank, *, keeps_stamps: bool) -> None:
        self._key, self._holders, self._rank, self._keeps_stamps = key, holders, rank, keeps_stamps
        #: The precedence of each change that the outcome depends on.
        self.precedences: dict[Dot, tuple[Write, Precedence]] = {}
        self.conflicts: list[FieldConflict] = []
        self._contested: list[tuple[Path, list[Candidate], list[Candidate]]] = []
        #: The siblings that have a say in a contested role, with their changes to it.
        self._role_changes: dict[Dot, Write] = {}
        latest = holders[0].stamps
        self.value = StampedValue(copy.deepcopy(latest.body), {}, latest.base)
        self._merge_object((), holders, self.value.body, is_visible=True)
        if keeps_stamps:
            self._merge_removals()
            self.value.document = to_document(self.value.body)

    @classmethod
    def start(cls, key: Key, siblings: Siblings, rank: Rank, *, keeps_stamps: bool) -> Join | None:
        """Merges the siblings. Returns None if one is unstamped, or has fields whose merge rule is unknown."""
        holders = []
        # The order of a set's elements follows the first holder, so it must not depend on the order of arrival.
        for write in sorted(siblings, key=lambda sibling: (sibling.hlc, sibling.dot), reverse=True):
            stamps = read_stamped(write)
            if stamps is None or (len(siblings) > 1 and has_unknown_fields(stamps.body)):
                return None
            holders.append(_Holder(write, stamps, stamps.document, stamps.body))
        return cls(key, holders, rank, keeps_stamps=keeps_stamps)

    def _get_order(self, change: Write) -> tuple[Precedence, Dot]:
        dot = change.dot
        if dot not in self.precedences:
            self.precedences[dot] = (change, self._rank(self._key, change))
        return self.precedences[dot][1], dot

    def _merge_object(self, prefix: Path, holders: list[_Holder], target: Any, *, is_visible: bool) -> None:
        """Merges the fields of one object into `target`, which has the first holder's version of that object.

        An object that has lost to its removal is merged too, but is not visible.
        """
        names = {name for holder in holders for name in holder.document}
        names.update(name for holder in holders for name in holder.stamps.overruled_names.get(prefix, ()))
        can_skip = not (self._keeps_stamps or any(holder.stamps.overruled for holder in holders))
        first_document = holders[0].document
        for name in sorted(names, key=lambda name: (name != ROLE_PATH, name)):
            value = first_document.get(name)
            if not (can_skip and all(holder.document.get(name) == value for holder in holders[1:])):
                self._merge_field(prefix, name, holders, target, is_visible=is_visible)

    def _merge_field(self, prefix: Path, name: Path, holders: list[_Holder], target: Any, *, is_visible: bool) -> None:
        path = prefix + name
        digest = digest_path(path)
        offers = [
            (holder.write, holder.stamps.list_candidates(digest, holder.document.get(name), holder.source))
            for holder in holders
        ]
        survivors = _find_survivors(offers)
        if self._role_changes and is_within(path, MEMBERS_PATH):
            survivors += self._list_withheld_grants(offers, survivors)
        if any(isinstance(survivor.value, Settings) for survivor in survivors):
            survivors = [survivor for survivor in survivors if survivor.value is not None]
        winners, overruled, is_protection = self._decide(path, survivors)
        value, objects = winners[0].value if winners else None, _find_objects(holders, offers)
        if is_object(value):
            if objects[0].document is not holders[0].document.get(name):
                copy_field(target, objects[0].source, path)
            self._merge_object(path, objects, target, is_visible=is_visible)
        elif value != holders[0].document.get(name):
            copy_field(target, type(target)() if value is None else winners[0].source, path)
        if winners:
            self.value.changes[digest] = tuple(candidate.change for candidate in winners)
            if value is None:
                self.value.removed.add(digest)
        if not (overruled and is_visible):
            return
        if any(is_object(candidate.value) for candidate in overruled):
            source = type(target)()
            copy_field(source, objects[0].source, path)
            self._merge_object(path, objects, source, is_visible=False)
            overruled = [loser._replace(source=source) if is_object(loser.value) else loser for loser in overruled]
        self.value.overruled[digest] = overruled = [isolate_field(path, loser) for loser in overruled]
        winner, losers = winners[0].change if winners else None, tuple(loser.change for loser in overruled)
        self.conflicts.append(FieldConflict(path, winner, losers, is_protection))
        self._contested.append((path, winners, overruled))
        if self._key.aspect == ROLE_BINDING and path == ROLE_PATH:
            self._role_changes = {
                write.dot: candidate.change
                for write, candidates in offers
                for candidate in candidates
                if any(candidate.change.dot == survivor.change.dot for survivor in survivors)
            }

    def _list_withheld_grants(self, offers: _Offers, survivors: list[Candidate]) -> list[Candidate]:
        """Returns a removal of a binding's member on behalf of each side that contests the role and lacks the member.

        Otherwise, one side's role would be granted to the other side's new member, which nobody has decided.
        """
        known_dots = {survivor.change.dot for survivor in survivors}
        changes = {
            change.dot: change
            for write, candidates in offers
            if all(candidate.value is None for candidate in candidates)
            if (change := self._role_changes.get(write.dot)) and change.dot not in known_dots
        }
        is_added = any(survivor.value is not None for survivor in survivors)
        return [Candidate(change, None, self._key.aspect.message()) for change in changes.values() if is_added]

    def _decide(self, path: Path, survivors: list[Candidate]) -> tuple[list[Candidate], list[Candidate], bool]:
        """Returns the candidates that have the winning value, the others, and whether a protection has decided."""
        if all(_is_same(candidate.value, survivors[0].value) for candidate in survivors[1:]):
            return survivors, [], False
        ranked = sorted(survivors, key=lambda candidate: self._get_order(candidate.change), reverse=True)
        values = [candidate.value for candidate in ranked]
        protection = find_protection(self._key.aspect, path)
        allowed = protection(values) if protection else values
        is_protection = len(allowed) < len(values)
        # Two executions of a request can confirm different roles, and the protection must see both.
        if not is_protection:
            distinct_dots = {change.dot for change in drop_repeated_requests(candidate.change for candidate in ranked)}
            ranked = [candidate for candidate in ranked if candidate.change.dot in distinct_dots]
        winners = [candidate for candidate in ranked if allowed and _is_same(candidate.value, allowed[0])]
        overruled = [candidate for candidate in ranked if not (allowed and _is_same(candidate.value, allowed[0]))]
        return winners, overruled, is_protection

    def _merge_removals(self) -> None:
        """Keeps the stamps of the fields that no sibling has, because other sides may still have them."""
        for digest in set().union(*(holder.stamps.removed for holder in self._holders)) - self.value.changes.keys():
            offers = [
                (holder.write, holder.stamps.list_candidates(digest, None, None))
                for holder in self._holders
                if digest in holder.stamps.removed
            ]
            if survivors := _find_survivors(offers):
                self.value.changes[digest] = tuple(survivor.change for survivor in survivors)
                self.value.removed.add(digest)

    def build_merge(self) -> FieldMerge:
        """Validates the merged value, and describes the outcome."""
        holders = sorted(self._holders, key=lambda holder: self._get_order(holder.write), reverse=True)
        body = self.value.body
        value = next((holder.write for holder in holders if holder.source == body), None)
        value = value or _with_body(holders[0].write, body)
        violation = find_violation(self._key.aspect, body, [holder.source for holder in holders])
        repairs = self._find_repairs(holders, violation) if violation else {}
        invalid_paths = sorted(set[Path]().union(*repairs.values()))
        paths = tuple(dict.fromkeys([*(conflict.path for conflict in self.conflicts), *invalid_paths]))
        if self.conflicts:
            sides = self._build_contested_sides(repairs)
        else:
            sides = tuple(self._build_side(write, sources.items()) for write, sources in repairs.items())
        return FieldMerge(value, tuple(self.conflicts), violation, paths, sides)

    def _find_repairs(self, holders: list[_Holder], violation: Violation) -> dict[Write, dict[Path, Any]]:
        """Returns, for each sibling, the invalid fields in which it differs from the merged value, with its body."""
        document = to_document(self.value.body)
        return {
            holder.write: {
                path: holder.source
                for path, merged, own in iter_differences(document, holder.document)
                if not _is_same(merged, own) and (is_within(path, violation.path) or is_within(violation.path, path))
            }
            for holder in holders
        }

    def _build_contested_sides(self, repairs: dict[Write, dict[Path, Any]]) -> Siblings:
        # The conflict's ID derives from these changes, so they must not depend on precedence.
        latest: dict[Origin, Write] = {}
        losses: defaultdict[Origin, dict[Path, Any]] = defaultdict(dict)
        for path, winners, overruled in self._contested:
            for change, _, _ in (*winners, *overruled):
                latest[change.origin] = max(change, latest.get(change.origin, change), key=attrgetter("sequence"))
            for change, _, source in reversed(overruled):
                losses[change.origin][path] = source
        ranked = sorted(latest.values(), key=self._get_order, reverse=True)
        ranked.sort(key=lambda change: len(losses[change.origin]))
        repairs_by_origin = {write.origin: sources for write, sources in repairs.items()}
        return tuple(
            self._build_side(change, (repairs_by_origin.get(change.origin, {}) | losses[change.origin]).items())
            for change in ranked
        )

    def _build_side(self, change: Write, sources: Iterable[tuple[Path, Any]]) -> Write:
        body = copy.deepcopy(self.value.body)
        for path, source in sources:
            copy_field(body, source, path)
        return _with_body(change, body)


def _find_survivors(offers: _Offers) -> list[Candidate]:
    """Returns the changes to a field that no sibling has replaced, given each sibling's changes to it.

    A sibling has replaced a change if it has seen the change, but does not list it. A sibling that lists nothing has
    forgotten a removal, or never had the field, and so agrees with every removal.
    """
    candidates = {candidate.change.dot: candidate for _, offered in reversed(offers) for candidate in reversed(offered)}
    survivors = dict(candidates)
    for write, offered in offers:
        listed_dots = {candidate.change.dot for candidate in offered}
        for dot in survivors.keys() - listed_dots:
            if (offered or survivors[dot].value is not None) and supersedes(write.context, survivors[dot].change):
                del survivors[dot]
    if not survivors and all(offered for _, offered in offers):
        survivors = candidates  # The siblings attribute the field to different old writes.
    return list(survivors.values())


def _find_objects(holders: list[_Holder], offers: _Offers) -> list[_Holder]:
    """Returns the siblings' versions of a field whose value is an object, also if that version is overruled.

    A sibling that lacks a level of `Settings` has an empty version of it, so that its removals count.
    """
    versions, empty_versions = [], []
    for holder, (_, candidates) in zip(holders, offers, strict=True):
        if candidate := next((candidate for candidate in candidates if is_object(candidate.value)), None):
            versions.append(holder._replace(document=candidate.value, source=candidate.source))
        elif all(candidate.value is None for candidate in candidates):
            empty_versions.append(holder._replace(document={}))
    return versions + empty_versions if versions and isinstance(versions[0].document, Settings) else versions


def _is_same(value: Any, other: Any) -> bool:
    """Returns whether two values of a field agree. Objects do, because the fields within them merge separately."""
    return (is_object(value) and is_object(other)) or bool(value == other)


def _with_body(write: Write, body: Any) -> Write:
    event = write.event()
    event.ClearField("stamps")
    event.has_overruled = False
    getattr(event, write.aspect).CopyFrom(body)
    getattr(event, write.aspect).SetInParent()
    return write._replace(raw=serialize_canonical(event), has_overruled=False)
