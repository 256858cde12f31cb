"""Signals through which controller components report their health to the attention queue without depending on it."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from controller.fleet.attention.rules import Severity
from souverix.v1.replica_pb2 import HostProblem


class Signals:
    """A registry of signal providers, keyed by signal type."""

    def __init__(self) -> None:
        self._providers: dict[type, list[Callable[[], Iterable[Any]]]] = defaultdict(list)
        #: Called by `notify`.
        self.listeners: list[Callable[[], None]] = []

    def notify(self) -> None:
        """Announces that a signal has changed. Without this, a change is noticed by the next poll."""
        for listener in self.listeners:
            listener()

    def provide[S](self, signal_type: type[S], provider: Callable[[], Iterable[S]]) -> None:
        """Registers a provider. `provider` returns the provider's current signals and must not block."""
        self._providers[signal_type].append(provider)

    def read[S](self, signal_type: type[S]) -> Iterator[S]:
        """Yields the current signals from every provider of `signal_type`."""
        for provider in self._providers[signal_type]:
            yield from provider()


class BackupSignal(NamedTuple):
    """The status of a replica's scheduled backups. Only backups that passed a test restore are considered."""

    #: Start time of the latest backup in seconds since the epoch, or None if there is no backup.
    newest_s: float | None
    interval_s: float
    #: The error from the last attempt, or empty if the attempt succeeded.
    problem: str = ""


class StaleFeedSignal(NamedTuple):
    """An advisory feed is stale."""

    ecosystem: str
    #: The date of the feed's content, such as "2026-01-01". Empty if no complete archive has been imported.
    day: str
    #: Whether any SBOM in this controller's subtree uses the ecosystem.
    is_needed: bool
    #: Whether the controller has had a complete feed, which this replica lacks, as after a restore.
    is_lost: bool = False


class FeedSourceSignal(NamedTuple):
    """The last advisory feed update from a source failed."""

    source: str
    problem: str


class ContentReplicationSignal(NamedTuple):
    """Another replica may be missing some of this replica's blobs or payloads."""

    replica: str
    reason: str


class StateMismatch(NamedTuple):
    """A peer's state differed from this controller's at the last comparison."""

    peer: str
    #: Sorted IDs of the domains that differ.
    domains: Sequence[str]
    #: True if the two controllers have applied different events. Otherwise, the same events gave different values.
    has_different_events: bool


class AvailabilitySignal(NamedTuple):
    """The replicas and external etcd endpoints of this controller that are down."""

    down_replicas: Sequence[str]
    down_endpoints: Sequence[str]
    #: How many more failures the controller survives; None if unknown.
    fault_tolerance: int | None
    #: Whether etcd has no quorum, or this replica cannot reach it.
    is_etcd_unavailable: bool
    #: The last known problems of the other replicas' hosts, each with the ID of its replica.
    host_problems: Sequence[tuple[str, HostProblem]] = ()


class ProviderKeysSignal(NamedTuple):
    """The status of a replica's copy of the OIDC provider's signing keys."""

    #: True if the keys are fetched from the provider, False if they are read from an operator-managed file.
    is_fetched: bool
    #: The error from the last attempt to load the keys, or empty if the attempt succeeded.
    problem: str
    #: Whether tokens are being rejected, because no keys are loaded or a recent token used an unknown key.
    rejects_tokens: bool


class VulnerabilityItem(NamedTuple):
    """The content of a vulnerability attention item. The fields mirror those of an attention condition."""

    domain: str
    subject: str
    about: str
    severity: Severity
    message: str
    next_step: str
    nodes: int = 0


class VulnerabilitySignal(NamedTuple):
    """The result of matching a replica's advisory feeds against its nodes."""

    #: None until the first matching pass has finished.
    items: Sequence[VulnerabilityItem] | None
    #: Given a domain and a subject, returns whether the vulnerability may still exist even if `items` does not list it.
    may_exist: Callable[[str, str], bool]


class StrayAgent(NamedTuple):
    """An agent keeps calling this controller, which does not serve its node."""

    node: str
    #: The node's domain, or empty if this controller does not know the node.
    domain: str


class RejectedGrant(NamedTuple):
    """An imported bundle had a membership grant that was rejected. `domain` is the grant's unverified claim."""

    domain: str
    reason: str


class IncompleteBundle(NamedTuple):
    """A peer's last bundle was rejected, because it lacked earlier data."""

    peer: str
    time_ms: int


class RetirementNotice(NamedTuple):
    """The parent rejected this controller because the controller's domain is retired."""

    message: str


class FormerDomain(NamedTuple):
    """The domain that this controller served before its latest move."""

    domain: str


class RevokedUserWrites(NamedTuple):
    """A user wrote to a domain between a restore and the recovery of that user's revocation."""

    domain: str
    #: The user, as "domains/{domain}/users/{principal}".
    resource: str
    message: str
    #: The command that lists the writes.
    next_step: str


class UnknownCaCaller(NamedTuple):
    """A caller had a controller certificate from a CA that the federation's root vouches for, but the log lacks."""

    domain: str
    #: The times of the first and the latest call, in milliseconds since the epoch.
    first_ms: int
    last_ms: int


class UnknownToParent(NamedTuple):
    """The parent has rejected this controller as unknown or revoked, or has never sent its grant."""

    #: The cause, and how to fix it.
    message: str
    next_step: str = "souverixctl get peers"


@dataclass(frozen=True, slots=True)
class CertificateSignal:
    """A certificate that a controller depends on, or that a connected machine presents."""

    domain: str
    #: The owner, such as "controllers/region-a-control", "nodes/n1", "authorities/region-a" or "roots/global".
    subject: str
    issue_time: datetime
    not_after: datetime
    #: A command that shows details.
    next_step: str
    #: Why renewal is failing, or empty if there is no known problem.
    problem: str = ""


@dataclass(frozen=True, slots=True)
class CaKeySignal:
    """A problem with the PKCS#11 token that stores the domain's CA key."""

    problem: str
    stops_issuing: bool
    #: When this replica's own certificate expires.
    own_not_after: datetime
