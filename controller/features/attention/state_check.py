"""Declarations for checks on replicated state: subject checks, domain checks and custom trackers.

Node checks are declared with `node_check.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from controller.features.attention.conditions import CheckResult
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.state_view import StateView
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit

#: Returns the total number of nodes in the given domains, without reading any node.
NodeCounter = Callable[[Iterable[str]], int]


class CheckContext(NamedTuple):
    """The input to a check: current or historical state, as seen by the controller of `own_domain`."""

    state_view: StateView
    limits: AttentionLimits
    own_domain: str
    now_ms: int
    count_nodes: NodeCounter


#: A function that checks a subject, given its domain and name.
CheckSubject = Callable[[CheckContext, str, str], CheckResult]

#: A function that checks a domain, given its ID.
CheckDomain = Callable[[CheckContext, str], CheckResult]


class SubjectCheck(NamedTuple):
    """See `subject_check`."""

    collection: str
    flags: int
    evaluate: CheckSubject


class DomainCheck(NamedTuple):
    """See `domain_check`."""

    aspects: tuple[Aspect[Any], ...]
    evaluate: CheckDomain


def subject_check(collection: str, *, flags: int = 0) -> Callable[[CheckSubject], SubjectCheck]:
    """Declares a check for every subject in a collection, such as "artifacts". It reruns when the subject changes.

    If `flags` is set, evicted subjects without any of these flags (see `node_flags.py`) are skipped at startup.
    """
    return lambda evaluate: SubjectCheck(collection, flags, evaluate)


def domain_check(*aspects: Aspect[Any]) -> Callable[[CheckDomain], DomainCheck]:
    """Declares a per-domain check, which reruns on an authority change, a site's bundle or a write of `aspects`."""
    return lambda evaluate: DomainCheck(aspects, evaluate)


class Tracker(ABC):
    """Base class for checks that define their own sources (units of evaluation) and may keep state between commits.

    Subclasses are discovered automatically, and are instantiated once per attention queue.
    """

    def __init__(self, state_view: StateView) -> None:
        self.state_view = state_view

    @abstractmethod
    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Returns the sources affected by a commit. It is a commit listener: see `listens_to`. It must be cheap."""

    @abstractmethod
    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Returns all sources that may have a condition at `context.now_ms` or later."""

    @abstractmethod
    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Evaluates a source and returns the conditions for `owning_source(source)`."""

    def owning_source(self, source: str) -> str:
        """Returns the source under which the conditions from evaluating `source` are stored."""
        return source
