"""Decides whether a version is in a range of events, by the algorithm of the OSV schema ("Evaluation")."""

from __future__ import annotations

import functools
from operator import itemgetter
from typing import Any, Final, NamedTuple

from controller.features.advisories.osv.records import Range
from controller.features.supply.sboms.version_schemes import SCHEMES

#: Versions and ranges that stay parsed. Matching goes package by package, and a kernel has about 10,000 advisories.
PARSED_CACHE_SIZE: Final = 16_384


class Interval(NamedTuple):
    """Consecutive affected versions. The bounds are keys of a version scheme; None is no bound."""

    first: Any
    end: Any = None
    includes_end: bool = False
    #: The end as written, if it is a fix.
    fixed: str = ""

    @property
    def is_unbounded(self) -> bool:
        """Whether it has all versions."""
        return self.first is None and self.end is None

    def contains(self, scheme: str, key: Any) -> bool:
        """Returns whether it has the version with this key."""
        first, end, includes_end, _ = self
        aligned = SCHEMES[scheme].aligned
        if first is not None and aligned(key, first) < first:
            return False
        if end is None:
            return True
        return not end < aligned(key, end) if includes_end else bool(aligned(key, end) < end)


@functools.lru_cache(PARSED_CACHE_SIZE)
def version_key(scheme: str, version: str) -> Any:
    """Returns the key of a version, or None if it is no version of the scheme."""
    try:
        return SCHEMES[scheme].key(version)
    except ValueError:
        return None


@functools.lru_cache(PARSED_CACHE_SIZE)
def intervals_of(scheme: str, range_: Range) -> tuple[Interval, ...] | None:
    """Returns the affected versions in ascending order, or None if the range cannot be read."""
    events = range_.events
    if range_.type not in ("ECOSYSTEM", "SEMVER") or "introduced" not in dict(events):
        return None
    # "0" is below all versions, also below "0~1". Distributions write "fixed in 0" for "never affected".
    special = (("introduced", "0"), ("fixed", "0"), ("limit", "*"))
    keyed = [(version_key(scheme, each[1]), *each) for each in events if each not in special]
    if any(key is None for key, _, _ in keyed):
        return None
    is_open = ("introduced", "0") in events and ("fixed", "0") not in events
    intervals = _intervals([each for each in keyed if each[1] != "limit"], is_open)
    limits = [key for key, kind, _ in keyed if kind == "limit"]
    if not limits or ("limit", "*") in events:
        return tuple(intervals)
    limit = max(limits)
    return tuple(
        each if each.end is not None and each.end < limit else Interval(each.first, limit)
        for each in intervals
    )


def _intervals(events: list[tuple[Any, str, str]], is_open: bool) -> list[Interval]:
    """Walks up triples of key, kind and version. `is_open` says whether the versions below all of them are affected."""
    steps: list[tuple[Any, dict[str, str]]] = []
    for key, kind, version in sorted(events, key=itemgetter(0)):
        # Not `==`: for Debian's keys, it compares the spelling.
        if not steps or steps[-1][0] < key:
            steps.append((key, {}))
        steps[-1][1][kind] = version
    intervals, first = [], None
    for key, kinds in steps:
        begins = kinds.pop("introduced", None) is not None
        if begins and is_open:
            continue  # If one interval ends here, the next follows without a gap.
        if begins:
            is_open, first = True, key
        if kinds and is_open:
            is_open = False
            intervals.append(Interval(first, key, "fixed" not in kinds, kinds.get("fixed", "")))
    return [*intervals, Interval(first)] if is_open else intervals
