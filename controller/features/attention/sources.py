"""Determines which checks in `checks/` are affected by a commit, and evaluates them.

A source is the unit of evaluation. It combines a check's name with its target, as in "check_drift:nodes/{id}" or
"BlockedRolloutTracker/{domain} {job name}". The source "nodes/{id}" runs all checks for that node.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from typing import Final

from controller.features.attention.catalogue import find_declarations
from controller.features.attention.conditions import CheckResult
from controller.features.attention.node_check import CheckedNode, HistoryReader, NodeCheck
from controller.features.attention.state_check import CheckContext, DomainCheck, NodeCounter, SubjectCheck, Tracker
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.node_flags import list_flagged
from controller.fleet.revisions.sites import has_manual_link
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from federation.events.identifiers import Lane
from federation.state.applied import AppliedCommit
from federation.state.listeners import Listeners
from federation.state.scan import StateScan
from federation.state.state import FederationState

NODE_CHECKS: Final = find_declarations(NodeCheck)
_SUBJECT_CHECKS: Final = {check.evaluate.__name__: check for check in find_declarations(SubjectCheck)}
_DOMAIN_CHECKS: Final = {check.evaluate.__name__: check for check in find_declarations(DomainCheck)}
_TRACKERS: Final = [cls for cls in find_declarations(type) if Tracker in cls.__bases__]

#: Node checks, indexed by the first path segment of a source.
_NODE_CHECKS_BY_PREFIX: Final = {
    "nodes": NODE_CHECKS,
    **{f"{check.source_prefix}nodes": [check] for check in NODE_CHECKS},
}


def _create_listener(name: str, tracker: Tracker) -> Callable[[AppliedCommit], Iterable[str]]:
    """Returns a listener that has the tracker's topics, and returns the full names of its affected sources."""

    @wraps(tracker.affected_sources)
    def list_sources(applied: AppliedCommit) -> list[str]:
        return [f"{name}/{source}" for source in tracker.affected_sources(applied)]

    return list_sources


class SourceEvaluator:
    """Lists and evaluates the sources in current or historical state. Call `start_slice` before each time slice."""

    def __init__(
        self,
        state_view: StateView,
        history: HistoryReader,
        limits: AttentionLimits,
        own_domain: str,
        count_nodes: NodeCounter,
    ) -> None:
        self._context = CheckContext(state_view, limits, own_domain, 0, count_nodes)
        self._history = history
        self._trackers: dict[str, Tracker] = {cls.__name__: cls(state_view) for cls in _TRACKERS}
        self._listeners: Listeners[Iterable[str]] = Listeners()
        for name, tracker in self._trackers.items():
            self._listeners.add(_create_listener(name, tracker))
        self.start_slice(0)

    def start_slice(self, now_ms: int) -> None:
        """Starts a time slice at `now_ms`.

        The state must not change until the next slice starts, because policies are cached.
        """
        self._context = context = self._context._replace(now_ms=now_ms)
        # Use a scan so that checking nodes does not pollute the state cache.
        state_view = (
            StateScan(context.state_view) if isinstance(context.state_view, FederationState) else context.state_view
        )
        self._node_context = context._replace(state_view=state_view)
        self._analyzer = DriftAnalyzer(state_view, now_ms)
        self._supply_policy = SupplyPolicyEvaluator(state_view, now_ms)

    @property
    def context(self) -> CheckContext:
        """The check context for the current time slice."""
        return self._context

    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the non-node sources affected by a commit. Called for every commit, so it must be cheap."""
        for domain, subject, aspect in applied.non_node_keys():
            collection = subject.partition("/")[0]
            for name, subject_check in _SUBJECT_CHECKS.items():
                if collection == subject_check.collection:
                    yield f"{name}/{domain}/{subject}"
            for name, domain_check in _DOMAIN_CHECKS.items():
                if aspect in domain_check.aspects:
                    yield f"{name}/{domain}"
        tree = get_authority_table(self._context.state_view)
        for stream in applied.streams:
            # Every bundle from a site contains the audit entry of its export.
            if stream.lane is Lane.AUDIT and has_manual_link(tree, stream.domain):
                yield from (f"{name}/{stream.domain}" for name in _DOMAIN_CHECKS)
        if applied.authority_domains:
            for domain in tree.list_related(applied.authority_domains):
                yield from (f"{name}/{domain}" for name in _DOMAIN_CHECKS)
        for listener in self._listeners.select(applied):
            yield from listener(applied)

    def iter_resource_sources(self) -> Iterator[str]:
        """Yields the sources of all trackers and subject checks."""
        for name, tracker in self._trackers.items():
            yield from (f"{name}/{source}" for source in tracker.all_sources(self._context))
        state = committed_state(self._context.state_view)
        for domain in self._domains():
            for name, check in _SUBJECT_CHECKS.items():
                # Flags describe only the current state.
                subjects = (
                    iter(list_flagged(state, domain, check.flags, check.collection))
                    if check.flags and state is self._context.state_view
                    else state.iter_subjects(domain, check.collection)
                )
                for subject in subjects:
                    yield f"{name}/{domain}/{subject}"

    def iter_domain_sources(self) -> Iterator[str]:
        """Yields the sources of all domain checks."""
        return (f"{name}/{domain}" for domain in self._domains() for name in _DOMAIN_CHECKS)

    def evaluate(self, source: str) -> tuple[str, CheckResult]:
        """Runs the check identified by `source`.

        Returns the key under which to store the result (usually `source` itself), and the result.
        """
        name, _, target = source.partition("/")
        if name in _NODE_CHECKS_BY_PREFIX:
            return source, self._check_node(f"nodes/{target}", _NODE_CHECKS_BY_PREFIX[name])
        if name in _DOMAIN_CHECKS:
            return source, _DOMAIN_CHECKS[name].evaluate(self._context, target)
        if name in _SUBJECT_CHECKS:
            domain, _, subject = target.partition("/")
            return source, _SUBJECT_CHECKS[name].evaluate(self._context, domain, subject)
        tracker = self._trackers[name]
        return f"{name}/{tracker.owning_source(target)}", tracker.evaluate(self._context, target)

    def _domains(self) -> list[str]:
        return list(get_authority_table(self._context.state_view).records)

    def _check_node(self, subject: str, checks: list[NodeCheck]) -> CheckResult:
        located_node = find_node(self._node_context.state_view, subject)
        if located_node is None:
            return CheckResult()
        node = CheckedNode(self._node_context, self._history, self._analyzer, self._supply_policy, located_node)
        checks = [check for check in checks if node.stage in check.stages]
        conditions = tuple(condition for check in checks for condition in check.evaluate(node))
        return CheckResult(conditions, node.requeue_at_ms)
