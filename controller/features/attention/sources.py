"""Runs the checks of `checks/`: finds the sources that a commit touches, and evaluates them.

A source is what one evaluation covers: the name of a check and its target, such as "check_drift:nodes/{id}" or
"StalledRollouts/domains/{domain}/jobs/{id}". "nodes/{id}" stands for all checks of that node.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from controller.features.attention.catalogue import declared
from controller.features.attention.conditions import CheckResult
from controller.features.attention.fact_check import (
    CheckContext,
    DomainCheck,
    SubjectCheck,
    Tracker,
)
from controller.features.attention.node_check import CheckedNode, History, NodeCheck
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.facts import Facts, committed_state, get_authority_table
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.state.state import FederationState

NODE_CHECKS: Final = declared(NodeCheck)
_SUBJECT_CHECKS: Final = {check.evaluate.__name__: check for check in declared(SubjectCheck)}
_DOMAIN_CHECKS: Final = {check.evaluate.__name__: check for check in declared(DomainCheck)}
_TRACKERS: Final = [each for each in declared(type) if Tracker in each.__bases__]

#: The checks of nodes, by the first part of a source.
_NODE_CHECKS_OF: Final = {
    "nodes": NODE_CHECKS,
    **{f"{check.source_prefix}nodes": [check] for check in NODE_CHECKS},
}


class FactSources:
    """The sources in the facts of one log, present or past. Call `begin` before each slice of work, with the time."""

    def __init__(
        self, facts: Facts, history: History, limits: AttentionLimits, own_domain: str
    ) -> None:
        self._context = CheckContext(facts, limits, own_domain, 0)
        self._history = history
        self._trackers: dict[str, Tracker] = {each.__name__: each(facts) for each in _TRACKERS}
        self.begin(0)

    def begin(self, now_ms: int) -> None:
        """Begins a slice of work, in which nothing is written. Policies are cached until the next one."""
        self._context = context = self._context._replace(now_ms=now_ms)
        # A scan, so that reading a node does not put it into the cache.
        facts = (
            StateScan(context.facts)
            if isinstance(context.facts, FederationState)
            else context.facts
        )
        self._node_context = context._replace(facts=facts)
        self._analyzer = DriftAnalyzer(facts, now_ms)
        self._supply_policy = AdmissionPolicy(facts, now_ms)

    @property
    def context(self) -> CheckContext:
        """What checks see in this slice."""
        return self._context

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the sources that a commit touched, except nodes. Runs with every commit, so it reads no values."""
        for domain, subject, aspect in applied.except_nodes():
            collection = subject.partition("/")[0]
            for name, subject_check in _SUBJECT_CHECKS.items():
                if collection == subject_check.collection:
                    yield f"{name}/{domain}/{subject}"
            for name, domain_check in _DOMAIN_CHECKS.items():
                if aspect in domain_check.aspects:
                    yield f"{name}/{domain}"
        for name, tracker in self._trackers.items():
            for source in tracker.touched(applied):
                yield f"{name}/{source}"

    def everything(self) -> Iterator[str]:
        """Yields all sources except nodes and those of `of_authority`."""
        for name, tracker in self._trackers.items():
            yield from (f"{name}/{source}" for source in tracker.everything())
        state = committed_state(self._context.facts)
        for domain in self._domains():
            for name, check in _SUBJECT_CHECKS.items():
                for subject in state.subjects_of(domain, check.collection):
                    yield f"{name}/{domain}/{subject}"

    def of_authority(self) -> Iterator[str]:
        """Yields the sources that depend on the domain tree and the authority in it."""
        return (f"{name}/{domain}" for domain in self._domains() for name in _DOMAIN_CHECKS)

    def evaluate(self, source: str) -> tuple[str, CheckResult]:
        """Evaluates a source. Also returns the source whose conditions the result replaces, usually the same."""
        name, _, target = source.partition("/")
        if name in _NODE_CHECKS_OF:
            return source, self._check_node(f"nodes/{target}", _NODE_CHECKS_OF[name])
        if name in _DOMAIN_CHECKS:
            return source, _DOMAIN_CHECKS[name].evaluate(self._context, target)
        if name in _SUBJECT_CHECKS:
            domain, _, subject = target.partition("/")
            return source, _SUBJECT_CHECKS[name].evaluate(self._context, domain, subject)
        tracker = self._trackers[name]
        return f"{name}/{tracker.owner_of(target)}", tracker.evaluate(self._context, target)

    def _domains(self) -> list[str]:
        return list(get_authority_table(self._context.facts).records)

    def _check_node(self, subject: str, checks: list[NodeCheck]) -> CheckResult:
        node_at = find_node(self._node_context.facts, subject)
        if node_at is None:
            return CheckResult()
        node = CheckedNode(
            self._node_context, self._history, self._analyzer, self._supply_policy, node_at
        )
        checks = [check for check in checks if node.stage in check.stages]
        conditions = tuple(condition for check in checks for condition in check.evaluate(node))
        return CheckResult(conditions, node.requeue_at_ms)
