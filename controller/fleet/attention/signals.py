"""What other parts of a controller measure for the attention queue, without knowing its checks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

from controller.fleet.attention.rules import Severity

S = TypeVar("S")


class Signals:
    """The providers of signals, by the type of their signals."""

    def __init__(self) -> None:
        self._providers: dict[type, list[Callable[[], Iterable[Any]]]] = defaultdict(list)

    def provide(self, signal_type: type[S], read: Callable[[], Iterable[S]]) -> None:
        """Adds a provider. `read` returns its current signals, and must not block."""
        self._providers[signal_type].append(read)

    def read(self, signal_type: type[S]) -> Iterator[S]:
        """Yields the current signals of a type; none if nothing provides them."""
        for read in self._providers[signal_type]:
            yield from read()


class BackupSignal(NamedTuple):
    """The scheduled backups of a replica. Only backups that passed a test restore count."""

    #: When the newest one was begun, in seconds since the epoch; None if there is none.
    newest_s: float | None
    interval_s: float
    #: Why the last attempt failed. Empty: it did not.
    problem: str = ""


class OldFeedSignal(NamedTuple):
    """A feed of advisories is old."""

    ecosystem: str
    #: Of its content, such as "2026-01-01". Empty: it has had no whole archive.
    day: str
    #: Whether an SBOM here or below names the ecosystem.
    is_needed: bool


class FeedSourceSignal(NamedTuple):
    """The last update of the feeds from a source has failed."""

    source: str
    problem: str


class CopiesSignal(NamedTuple):
    """Another replica is not known to have all blobs and payloads of this one."""

    replica: str
    reason: str


class AvailabilitySignal(NamedTuple):
    """The replicas and external etcd endpoints of this controller that are down."""

    down_replicas: Sequence[str]
    down_endpoints: Sequence[str]
    #: How many more failures the controller survives; None if unknown.
    fault_tolerance: int | None


class ProviderKeysSignal(NamedTuple):
    """The keys of the OpenID provider at a replica."""

    #: False: they are in a file that an operator replaces.
    is_fetched: bool
    #: Why they were not fetched or read the last time. Empty: they were.
    problem: str
    #: Whether there are none, or a token has lately named a key that is not among them.
    refuses: bool


class VulnerabilityItem(NamedTuple):
    """The content of an item about vulnerabilities. The fields are those of its condition."""

    domain: str
    subject: str
    about: str
    severity: Severity
    message: str
    next_step: str
    nodes: int = 0


class VulnerabilitySignal(NamedTuple):
    """What the feeds of a replica say about its nodes."""

    #: None: nothing is matched yet.
    items: Sequence[VulnerabilityItem] | None
    #: Tells by domain and subject whether a cause may exist, also without an item.
    may_exist: Callable[[str, str], bool]


class RetirementNotice(NamedTuple):
    """The parent has refused this controller, because its domain is retired."""

    message: str


class UnknownToParent(NamedTuple):
    """The parent has rejected this controller as unknown."""

    #: The cause, and how to fix it.
    message: str


@dataclass(frozen=True, slots=True)
class HeldCertificate:
    """A certificate that a controller depends on, or that a connected machine presents."""

    domain: str
    #: The owner, such as "controllers/region-a-control", "nodes/n1", "authorities/region-a" or "roots/global".
    subject: str
    issue_time: datetime
    not_after: datetime
    #: A command that shows more.
    next_step: str
    #: Why the renewal fails. Empty: no known problem.
    problem: str = ""


@dataclass(frozen=True, slots=True)
class AuthorityKeySignal:
    """A problem with the PKCS#11 token of the domain's authority."""

    problem: str
    stops_issuing: bool
    #: When the certificate of this replica expires.
    own_not_after: datetime
