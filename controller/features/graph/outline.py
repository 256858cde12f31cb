"""Decides which domains of a tree are visible, so that a thousand zones fit on one screen.

A few siblings are all listed. Of many siblings, only the worst exceptions are, and the others form one group per
status. An expanded group lists its members, or splits into ranges if it has too many:

    region
        z0007, z0113, ...           the six worst zones
        14 disconnected zones       domain-groups/region/disconnected
        980 healthy zones           domain-groups/region/healthy, expanded
            z0000 to z0099          domain-groups/region/healthy/0
            z0100 to z0199          domain-groups/region/healthy/1
            ...

Invariant: every domain is in exactly one innermost entry, and expanding entries eventually makes it an entry itself.
Ranges divide all siblings, whatever their status, so a group's name keeps its meaning while zones fail and recover.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from controller.features.graph.statuses import DomainStatus
from controller.fleet.graph.vertices import DOMAINS, make_vertex_name

DOMAIN_GROUPS: Final = "domain-groups"

#: Up to this many siblings, or members of an expanded group, are listed individually.
MAX_LISTED: Final = 12

#: The number of exceptions that are listed individually among many siblings.
MAX_EXCEPTIONS: Final = 6

RANGES_PER_GROUP: Final = 10

#: A tree with up to this many domains is fully expanded by default.
MAX_SMALL_TREE: Final = 8

#: Up to this many siblings show their subdomains by default even if they have no problem.
MAX_FEW_SIBLINGS: Final = 3

#: The limits on the number of entries: by default, and with the caller's choices.
MAX_DEFAULT_ENTRIES: Final = 24
MAX_ENTRIES: Final = 200


class OutlineChoices(NamedTuple):
    """The caller's changes to the default outline."""

    #: Vertex names. `collapsed` takes precedence.
    expanded: Collection[str] = ()
    collapsed: Collection[str] = ()
    #: The IDs of the domains that no collapsed group may hide.
    pinned: Collection[str] = ()


@dataclass(slots=True)
class Entry:
    """A domain, or a group of at least two siblings."""

    name: str
    status: DomainStatus
    #: The domain's ID, or the sorted IDs of the group's members.
    domains: Sequence[str]
    #: For a group, the range of siblings from which its members come.
    span: Sequence[str] = ()
    container: str = ""
    is_expanded: bool = False
    contents: list[Entry] = field(default_factory=list)

    @property
    def is_group(self) -> bool:
        """Whether the entry is a group."""
        return len(self.domains) > 1

    def walk(self) -> Iterator[Entry]:
        """Yields this entry and everything in it, depth first."""
        yield self
        for entry in self.contents:
            yield from entry.walk()


class Outline:
    """The visible entries of a domain tree.

    Args:
        root: The topmost domain.
        parents: The parent of each other domain.
        statuses: The status of each domain that is not healthy.
        choices: The entries to expand and collapse.
    """

    def __init__(
        self, root: str, parents: Mapping[str, str], statuses: Mapping[str, DomainStatus], choices: OutlineChoices
    ) -> None:
        self.parents, self._statuses = parents, statuses
        self.children: dict[str, list[str]] = {}
        for domain in sorted(parents):
            self.children.setdefault(parents[domain], []).append(domain)
        self._pinned = choices.pinned
        self._expanded = {*self._choose_defaults(root), *choices.expanded} - {*choices.collapsed}
        #: Whether an entry stayed collapsed because of `MAX_ENTRIES`.
        self.is_truncated = False
        #: In depth-first order.
        self.entries = list(self._expand(root).walk())
        #: The entries of the individually visible domains, parents first.
        self.listed = {entry.domains[0]: entry for entry in self.entries if not entry.is_group}
        self._innermost = {domain: entry for entry in self.entries for domain in entry.domains}

    def find_entry(self, domain: str) -> Entry | None:
        """Returns a domain's entry or the collapsed entry that hides it, or None if it is outside the tree."""
        while domain not in self._innermost and domain in self.parents:
            domain = self.parents[domain]
        return self._innermost.get(domain)

    def list_subtrees(self, entry: Entry) -> list[str]:
        """Returns an entry's domains and all their descendants."""
        domains = list(entry.domains)
        for domain in domains:
            domains += self.children.get(domain, ())
        return domains

    def _choose_defaults(self, root: str) -> Iterator[str]:
        """Yields the names to expand by default. They ignore the caller's choices, so a toggle affects one entry."""
        if len(self.parents) < MAX_SMALL_TREE:
            yield from (make_vertex_name(DOMAINS, domain) for domain in self.parents)
            return
        candidates, entry_count = [self._build_domain(root)], 1
        while candidates:
            candidates.sort(key=lambda entry: entry.status)
            candidate = candidates.pop(0)
            contents = self._group_children(candidate.domains[0])
            if contents and entry_count + len(contents) <= MAX_DEFAULT_ENTRIES:
                yield candidate.name
                entry_count += len(contents)
                candidates += (
                    entry
                    for entry in contents
                    if not entry.is_group and (entry.status.is_exception or len(contents) <= MAX_FEW_SIBLINGS)
                )

    def _expand(self, root: str) -> Entry:
        """Builds the entries breadth first, so that `MAX_ENTRIES` cuts off the deepest ones."""
        entries = [self._build_domain(root)]
        for entry in entries:
            if entry.container and entry.name not in self._expanded:
                continue
            contents = self._split(entry) if entry.is_group else self._list_children(entry)
            if len(entries) + len(contents) > MAX_ENTRIES:
                self.is_truncated = True
                continue
            entry.is_expanded, entry.contents = True, contents
            for inner in contents:
                inner.container = entry.name
            entries += contents
        return entries[0]

    def _list_children(self, parent: Entry) -> list[Entry]:
        """Returns the entries in a domain. A pinned child leaves its group only if the group would hide it."""
        entries = self._group_children(parent.domains[0])
        hidden = sorted(self._iter_hidden_pins(entries))
        return self._group_children(parent.domains[0], hidden) if hidden else entries

    def _iter_hidden_pins(self, entries: Sequence[Entry]) -> Iterator[str]:
        for group in (entry for entry in entries if entry.is_group):
            if group.name in self._expanded:
                yield from self._iter_hidden_pins(self._split(group))
            else:
                yield from set(self._pinned).intersection(group.domains)

    def _group_children(self, parent: str, ungrouped: Sequence[str] = ()) -> list[Entry]:
        children = self.children.get(parent, [])
        if len(children) <= MAX_LISTED:
            return list(map(self._build_domain, children))
        by_status: dict[DomainStatus, list[str]] = {status: [] for status in DomainStatus}
        for child in children:
            by_status[self._statuses.get(child, DomainStatus.HEALTHY)].append(child)
        exceptions = [child for status in DomainStatus if status.is_exception for child in by_status[status]]
        entries = list(map(self._build_domain, [*exceptions[:MAX_EXCEPTIONS], *ungrouped]))
        for entry in entries:
            by_status[entry.status].remove(entry.domains[0])
        return entries + [
            self._build_group(f"{DOMAIN_GROUPS}/{parent}/{status.name.lower()}", members, children)
            for status, members in by_status.items()
            if members
        ]

    def _split(self, group: Entry) -> list[Entry]:
        """Returns the entries in a group: its members, or one smaller group for each range that has members."""
        if len(group.domains) <= MAX_LISTED:
            return list(map(self._build_domain, group.domains))
        size, members = math.ceil(len(group.span) / RANGES_PER_GROUP), set(group.domains)
        spans = (group.span[start : start + size] for start in range(0, len(group.span), size))
        return [
            self._build_group(f"{group.name}/{index}", part, span)
            for index, span in enumerate(spans)
            if (part := sorted(members.intersection(span)))
        ]

    def _build_group(self, name: str, members: Sequence[str], span: Sequence[str]) -> Entry:
        first = self._build_domain(members[0])
        return Entry(name, first.status, members, span) if len(members) > 1 else first

    def _build_domain(self, domain: str) -> Entry:
        status = self._statuses.get(domain, DomainStatus.HEALTHY)
        return Entry(make_vertex_name(DOMAINS, domain), status, [domain])
