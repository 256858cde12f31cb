"""Parses the response metadata with which a controller reports that a reply may be stale."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

_EXPLANATIONS = {
    "air-gap": "showing the last known state across an air gap",
    "link": "a link is down or has just reconnected",
    "log": "the replica cannot reach its event log",
    "schedule": "a link is waiting for its next scheduled sync",
    "stall": "reports are not being recorded",
}


class Staleness(NamedTuple):
    """How old a reply's data is, and why."""

    #: The time up to which the data is complete, in RFC 3339. Empty if a domain has never synced.
    as_of: str
    #: "air-gap", "link", "log", "schedule" or "stall".
    cause: str
    #: The affected domains that the caller may see, such as "a, b" or "a, b, c, d, e and 2 more". May be empty.
    domains: str

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, str]) -> Staleness | None:
        """Returns None if the reply is up to date. A cause from a newer release counts as a failed link."""
        if (as_of := metadata.get("souverix-as-of")) is None:
            return None
        cause = metadata.get("souverix-as-of-cause", "")
        return cls(
            "" if as_of.startswith("1970-") else as_of,
            cause if cause in _EXPLANATIONS else "link",
            metadata.get("souverix-as-of-domains", ""),
        )

    @property
    def is_on_schedule(self) -> bool:
        """Whether every affected domain is on schedule, according to the controller."""
        return self.cause in ("air-gap", "schedule")

    def describe(self) -> str:
        """Returns a message with the time, the cause and the affected domains."""
        age = f"as of {self.as_of}" if self.as_of else "a domain has never synced"
        affected = self.domains and f" (affects {self.domains})"
        return f"may be stale ({age}): {_EXPLANATIONS[self.cause]}{affected}"


_collected: ContextVar[list[Staleness]] = ContextVar("collected_staleness")


@contextmanager
def collect_staleness() -> Iterator[list[Staleness]]:
    """Yields a list that receives the staleness of each reply within the block. Up-to-date replies add nothing."""
    token = _collected.set([])
    try:
        yield _collected.get()
    finally:
        _collected.reset(token)


def record_staleness(staleness: Staleness) -> None:
    """Passes a reply's staleness to the enclosing `collect_staleness` block, if there is one."""
    _collected.get([]).append(staleness)
