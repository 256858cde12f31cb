"""Finds the nodes that a watch must send again because their controller became unreachable or reachable.

A partition turns a domain's nodes into last known values without any write to them. Reachability is not a function of
the log offset either, so a resume token also records the domains whose nodes the client may hold as last known. A
resumed watch sends the nodes of those domains, and of the domains that are unreachable now.

A domain that has not acknowledged its value limits is tracked in the same way, because its nodes' drift is last known.

The token stores the domains as a Bloom filter with one hash function, which bounds its size. A false positive only
repeats some nodes.
"""

import re
import zlib
from collections.abc import Iterable, Sequence

from controller.fleet.twin.freshness import Freshness
from controller.rpc.paging import build_invalid_token_error

_FILTER_BITS = 1024
_TOKEN = re.compile(rf"([^~]+)~([0-9a-f]{{1,{_FILTER_BITS // 4}}})")


def _build_filter(domains: Iterable[str]) -> int:
    return sum({1 << zlib.crc32(domain.encode()) % _FILTER_BITS for domain in domains})


class WatchedReachability:
    """Tracks which of the `domains` of one node watch are unreachable, starting from `freshness`."""

    def __init__(self, domains: Sequence[str], freshness: Freshness) -> None:
        self._unreachable = set(freshness.unreachable_domains(domains))
        self._unacknowledged = set(freshness.unacknowledged_domains(domains))
        self._changed: set[str] = set()
        self._last_known_filter = _build_filter(self._unreachable | self._unacknowledged)

    def resume(self, token: str) -> str:
        """Restores what `extend_token` recorded, and returns the original token. Raises `InvalidField`."""
        if "~" not in token:
            return token
        match = _TOKEN.fullmatch(token)
        if match is None:
            raise build_invalid_token_error("resume_token")
        self._last_known_filter |= int(match[2], 16)
        return match[1]

    def extend_token(self, token: str) -> str:
        """Adds the domains whose nodes the client may hold as last known to a resume token, unless it is empty."""
        if token and self._last_known_filter:
            return f"{token}~{self._last_known_filter:x}"
        return token

    def may_be_last_known(self, domain: str) -> bool:
        """Returns whether a domain's nodes have last known values, or the client may believe so."""
        return bool(self._last_known_filter and self._last_known_filter & _build_filter([domain]))

    def observe(self, domains: Sequence[str], freshness: Freshness) -> None:
        """Records the reachability of `domains`. Call this before sending their nodes, as a poll can miss an outage."""
        for recorded, current in (
            (self._unreachable, set(freshness.unreachable_domains(domains))),
            (self._unacknowledged, set(freshness.unacknowledged_domains(domains))),
        ):
            changed = recorded.intersection(domains) ^ current
            recorded.symmetric_difference_update(changed)
            self._changed |= changed
            self._last_known_filter |= _build_filter(changed)

    def take_changed(self) -> list[str]:
        """Returns the domains whose reachability has changed. Send all their nodes before the next call."""
        changed, self._changed = self._changed, set()
        self._last_known_filter = _build_filter(self._unreachable | self._unacknowledged | changed)
        return sorted(changed)
