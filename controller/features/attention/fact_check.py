"""How a check of the facts in the log is declared: of each subject of a collection, of each domain, or of its own
sources. Checks of nodes are in `node_check.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from controller.features.attention.conditions import CheckResult
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.facts import Facts
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit


class CheckContext(NamedTuple):
    """What a check sees: the facts of one log, present or past, at the controller of `own_domain`."""

    facts: Facts
    limits: AttentionLimits
    own_domain: str
    now_ms: int


#: Checks a subject, given its domain and its name.
CheckSubject = Callable[[CheckContext, str, str], CheckResult]

#: Checks a domain, given its id.
CheckDomain = Callable[[CheckContext, str], CheckResult]


class SubjectCheck(NamedTuple):
    """See `subject_check`."""

    collection: str
    evaluate: CheckSubject


class DomainCheck(NamedTuple):
    """See `domain_check`."""

    aspects: tuple[Aspect[Any], ...]
    evaluate: CheckDomain


def subject_check(collection: str) -> Callable[[CheckSubject], SubjectCheck]:
    """Declares a check of each subject of a collection, such as "runs". It runs after each write to the subject."""
    return lambda evaluate: SubjectCheck(collection, evaluate)


def domain_check(*aspects: Aspect[Any]) -> Callable[[CheckDomain], DomainCheck]:
    """Declares a check of each domain. It runs after a change of authority, and a write of `aspects` in the domain."""
    return lambda evaluate: DomainCheck(aspects, evaluate)


class Tracker(ABC):
    """A check that finds and names its sources itself, and may remember things between commits. A subclass declares
    one. Each queue has its own instance.
    """

    def __init__(self, facts: Facts) -> None:
        self.facts = facts

    @abstractmethod
    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        """Returns the sources that a commit touched. Runs with every commit, so it reads no values."""

    @abstractmethod
    def everything(self) -> Iterable[str]:
        """Returns all sources."""

    @abstractmethod
    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Returns the conditions of `owner_of(source)`."""

    def owner_of(self, source: str) -> str:
        """Returns the source whose conditions an evaluation of `source` replaces."""
        return source
