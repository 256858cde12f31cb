"""Converts OSV range events to version intervals, following the "Evaluation" section of the OSV schema."""

import functools
from operator import itemgetter
from typing import Any, Final, NamedTuple

from controller.features.advisories.osv.records import OsvRange
from controller.features.supply.sboms.version_schemes import SCHEMES

#: The number of parsed versions and ranges to cache. Packages are matched one at a time, and a kernel package has about
#: 10,000 advisories.
PARSED_CACHE_SIZE: Final = 16_384


class Interval(NamedTuple):
    """A contiguous range of affected versions. Bounds are version sort keys, or None if unbounded."""

    first: Any
    end: Any = None
    includes_end: bool = False
    #: The fixed version as written in the advisory, if a fix ends the interval.
    fixed: str = ""

    @property
    def is_unbounded(self) -> bool:
        """Whether the interval contains all versions."""
        return self.first is None and self.end is None

    def contains(self, scheme: str, key: Any) -> bool:
        """Returns whether the interval contains the version with sort key `key`."""
        start_key, end_key, includes_end, _ = self
        aligned = SCHEMES[scheme].aligned
        if start_key is not None and aligned(key, start_key) < start_key:
            return False
        if end_key is None:
            return True
        return not end_key < aligned(key, end_key) if includes_end else bool(aligned(key, end_key) < end_key)


@functools.lru_cache(PARSED_CACHE_SIZE)
def get_version_key(scheme: str, version: str) -> Any:
    """Returns a version's sort key, or None if the version is invalid in the scheme."""
    try:
        return SCHEMES[scheme].key(version)
    except ValueError:
        return None


@functools.lru_cache(PARSED_CACHE_SIZE)
def find_affected_intervals(scheme: str, range_: OsvRange) -> tuple[Interval, ...] | None:
    """Returns the affected intervals in ascending order, or None if the range cannot be parsed."""
    events = range_.events
    if range_.type not in ("ECOSYSTEM", "SEMVER") or "introduced" not in dict(events):
        return None
    # "0" sorts before all versions, even "0~1". Distributions use "fixed in 0" to mean "never affected".
    sentinels = (("introduced", "0"), ("fixed", "0"), ("limit", "*"))
    keyed_events = [(get_version_key(scheme, event[1]), *event) for event in events if event not in sentinels]
    if any(key is None for key, _, _ in keyed_events):
        return None
    is_open = ("introduced", "0") in events and ("fixed", "0") not in events
    intervals = _build_intervals([event for event in keyed_events if event[1] != "limit"], is_open)
    limits = [key for key, kind, _ in keyed_events if kind == "limit"]
    if not limits or ("limit", "*") in events:
        return tuple(intervals)
    limit = max(limits)
    return tuple(
        interval if interval.end is not None and interval.end < limit else Interval(interval.first, limit)
        for interval in intervals
    )


def _build_intervals(events: list[tuple[Any, str, str]], is_open: bool) -> list[Interval]:
    """Builds intervals from (sort key, kind, version) events.

    `is_open` specifies whether the versions before the first event are affected.
    """
    steps: list[tuple[Any, dict[str, str]]] = []
    for key, kind, version in sorted(events, key=itemgetter(0)):
        # Avoid `==`, which compares Debian keys by spelling.
        if not steps or steps[-1][0] < key:
            steps.append((key, {}))
        steps[-1][1][kind] = version
    intervals, start_key = [], None
    for key, kinds in steps:
        is_introduced = kinds.pop("introduced", None) is not None
        if is_introduced and is_open:
            continue  # If one interval ends here, the next follows without a gap.
        if is_introduced:
            is_open, start_key = True, key
        if kinds and is_open:
            is_open = False
            intervals.append(Interval(start_key, key, "fixed" not in kinds, kinds.get("fixed", "")))
    return [*intervals, Interval(start_key)] if is_open else intervals
