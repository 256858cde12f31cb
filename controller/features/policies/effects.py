"""Computes the node values that a policy edit would change, without writing anything.

To limit the cost on a large fleet, only the sample of nodes chosen by `sampling.py` is read.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import Final, NamedTuple

import numpy as np

from controller.features.policies.policy_sets import PolicySet
from controller.features.policies.preview import order_policies
from controller.features.policies.restarts import FindPayload, RestartPlan
from controller.features.policies.risks import NodeUpdate
from controller.features.policies.sampling import MAX_EXAMPLE_NODES, CandidateNodes
from controller.features.policies.vulnerabilities import release_changes
from controller.features.rollouts.plan import format_name_list, list_observed_domains
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.membership import reassign_if_retagged
from controller.fleet.assignment.partial_changes import Change, find_hiding_source
from controller.fleet.assignment.record import owner_domain
from controller.fleet.audit.changes import changes_between, truncate_value
from controller.fleet.configuration_drift import format_path
from controller.fleet.desired.effective import (
    Contribution,
    EffectiveState,
    GovernedField,
    PolicyAtRevision,
    get_policies_at_revisions,
)
from controller.fleet.desired.release_review import ReleaseChange
from controller.fleet.desired.sources import find_winning_contributions
from controller.fleet.documents import Keys, get_value
from controller.fleet.state_view import StateView
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.compliance import is_policy
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.v1 import plan_pb2, policy_pb2

#: Maximum number of nodes to read for a normal and a thorough plan. Reading a node takes about half a millisecond.
MAX_SAMPLES: Final = 200
MAX_THOROUGH_SAMPLES: Final = 4000

#: Timeout for reading nodes, so that a busy controller responds before the client's deadline.
MAX_READING_S: Final = 4.0

#: Maximum number of distinct effects to count. In the worst case, every node has different values.
MAX_COUNTED: Final = 20_000

#: Response size limits: effects and node warnings.
MAX_EFFECTS: Final = 100
MAX_WARNINGS: Final = 20


class PlanInputs:
    """Caches the policies and artifacts that several plans read. Artifacts are read from `supply_view`."""

    def __init__(self, state: FederationState, supply_view: StateView) -> None:
        self.supply_policy = SupplyPolicyEvaluator(supply_view, 0)
        #: Returns the assignments of a domain's nodes.
        self.assignments = cache(partial(Assignments, state, supply_policy=self.supply_policy))
        self._policies: dict[Hashable, PolicySet] = {}

    def get_policies(self, domain: str, pins: Mapping[str, str]) -> PolicySet:
        """Returns the policies that a domain declares or inherits, at their revisions in `pins` or the current ones."""
        key, assignments = (domain, *pins.items()), self.assignments(domain)
        if key not in self._policies:
            revisions = (
                (history, assignments.revision(name, pins[name]) if name in pins else history.current)
                for name, history in assignments.histories.items()
            )
            self._policies[key] = PolicySet(get_policies_at_revisions(revisions))
        return self._policies[key]


class PlanAccess(NamedTuple):
    """The caller's permissions, which limit the information that a plan may reveal."""

    #: Returns whether the caller may read a domain.
    can_read: Callable[[str], bool]
    #: Raises `AccessDenied` unless the caller may read a domain.
    require_viewer: Callable[[str], None]
    #: Whether the caller is allowed to apply the edits, and could therefore see the inherited values that they expose.
    may_write: bool


class _Effect(NamedTuple):
    field: str
    old_value: str = ""
    new_value: str = ""
    overridden_by: str = ""


class PolicyEffects:
    """The effects of replacing the policy `name` with `edited_policy`, or of deleting it if `edited_policy` is None.

    The `preceding` edits are assumed to have reached all nodes. `change` is what the edit's rollout must test.
    """

    def __init__(
        self,
        state: FederationState,
        name: str,
        edited_policy: PolicyAtRevision | None,
        *,
        change: Change,
        preceding: PolicySet,
        candidates: CandidateNodes,
        access: PlanAccess,
        inputs: PlanInputs,
    ) -> None:
        self._state, self._name, self._candidates, self._access = state, name, candidates, access
        self._preceding, self._edited_policy, self._inputs = preceding, edited_policy, inputs
        self._is_staged = edited_policy is not None and edited_policy.spec.HasField("strategy")
        self._unexamined_count, self._changed_count = len(candidates.rows), 0
        self._effects: Counter[_Effect] = Counter()
        self._warnings: Counter[str] = Counter()
        self._examples: dict[_Effect | str, list[str]] = {}
        self._change = change
        self._not_updated, self._partial = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        self._restarts: list[plan_pb2.PlannedRestart] = []
        self._ignored_components: set[str] = set()
        self._updated_components: set[str] = set()
        #: The number of affected nodes for each release change.
        self.releases: Counter[ReleaseChange] = Counter()

    async def examine(self, columns: NodeColumns, find_payload: FindPayload, *, is_thorough: bool) -> None:
        """Evaluates one node from each group of equivalent nodes, until a limit is reached. Raises `AccessDenied`."""
        edit = PolicySet(filter(None, [self._edited_policy]))
        max_samples = MAX_THOROUGH_SAMPLES if is_thorough else MAX_SAMPLES
        groups = await self._candidates.sample_groups([self._preceding, edit], max_samples)
        owner, deadline_s = self._name.split("/")[1], time.monotonic() + MAX_READING_S
        observed_domains = list_observed_domains(self._state, owner)
        restarts = RestartPlan(self._state, columns, max_samples, observed_domains)
        for rows in groups:
            await asyncio.sleep(0)
            [subject] = columns.subjects(rows[:1])
            node = find_node(self._state, subject)
            if node is not None and self._state.authority.is_within(node.placement.domain, owner):
                assigned_node = self._inputs.assignments(node.placement.domain).read_node(subject)
                self._add_node_group(assigned_node, columns, rows, restarts)
            if len(self._effects) > MAX_COUNTED or time.monotonic() >= deadline_s:
                break
        self._restarts = await restarts.predict(find_payload)

    def updated_rows(self) -> Rows:
        """Returns the nodes that would be updated, including all candidates that were not examined."""
        return np.setdiff1d(self._candidates.rows, np.concatenate(self._not_updated), assume_unique=True)

    def partial_rows(self) -> Rows:
        """Returns the examined nodes that would get only part of the change, and so cannot test it."""
        return np.concatenate(self._partial)

    def build_response(self) -> policy_pb2.PreviewPolicyResponse:
        """Returns the effects and warnings that `examine` has found."""
        effects = self._effects
        reply = policy_pb2.PreviewPolicyResponse(
            node_count=self._candidates.subtree_node_count,
            examined_node_count=self._candidates.subtree_node_count - self._unexamined_count,
            blockers=self._unknown_components(),
            changed_node_count=self._changed_count,
            effect_count=len(effects),
            restarts=self._restarts,
        )
        sorted_effects = sorted(effects, key=lambda effect: (bool(effect.overridden_by), -effects[effect], effect))
        for effect in sorted_effects[:MAX_EFFECTS]:
            reply.effects.add(**effect._asdict(), node_count=effects[effect], nodes=self._examples[effect])
        for warning, count in self._warnings.most_common(MAX_WARNINGS):
            nodes = f"{count} nodes, such as" if count > 1 else "node"
            if self._unexamined_count:
                nodes = f"at least {nodes}"
            reply.warnings.append(f"{nodes} {self._examples[warning][0]}: {warning}")
        if (omitted_count := len(self._warnings) - MAX_WARNINGS) > 0:
            reply.warnings.append(f"{format_count(omitted_count, 'more warning')} omitted")
        return reply

    def _unknown_components(self) -> Iterator[str]:
        """Yields a blocker for each component that no node has or would install, which suggests a typo."""
        if ignored_components := self._ignored_components - self._updated_components:
            installed_components = self._candidates.components()
            hint = (
                f"; installed components: {format_name_list(sorted(installed_components))}"
                if installed_components
                else ""
            )
            for name in sorted(ignored_components - installed_components):
                yield (
                    f"component {name} is not installed on any selected node: check the name or declare "
                    f"an updater{hint}"
                )

    def _add_examples(self, keys: Iterable[_Effect | str], columns: NodeColumns, rows: Rows) -> None:
        node_ids = [node_id.decode() for node_id in columns.ids.column(rows[:MAX_EXAMPLE_NODES]).tolist()]
        for key in keys:
            self._examples[key] = sorted(self._examples.get(key, []) + node_ids)[:MAX_EXAMPLE_NODES]

    def _add_node_group(self, node: AssignedNode, columns: NodeColumns, rows: Rows, restarts: RestartPlan) -> None:
        """Evaluates the edit on `node`, and counts the results for all equivalent nodes in `rows`."""
        reassign_if_retagged(node)  # The edit will find the node reassigned.
        old_target, new_target = before, after = self._merge_before_and_after(node, pinned=())
        if outdated_policies := node.outdated_policies():
            before, after = self._merge_before_and_after(node, pinned=outdated_policies)
        changes = [
            _Effect(path.removeprefix("."), before, after)
            for path, before, after in changes_between("", old_target.desired, new_target.desired)
        ]
        update = NodeUpdate(node, before, after, self._access.can_read, held=self._find_invalid_components(node, after))
        effects = dict.fromkeys((*changes, *_find_overridden_values(self._name, new_target)), len(rows))

        self._unexamined_count -= len(rows)
        if changes or (update.components and not self._is_staged):
            self._changed_count += len(rows)
        self._effects.update(effects)
        self._add_examples(effects, columns, rows)
        for warning, warned_rows in update.find_warnings(self._state, columns, rows).items():
            self._warnings[warning] += len(warned_rows)
            self._add_examples([warning], columns, warned_rows)
        self.releases.update(dict.fromkeys(release_changes(node, update.components), len(rows)))
        restarts.add(node, update, rows)
        self._ignored_components |= update.ignored
        self._updated_components.update(component.name for component in update.components)
        if not update.components:
            self._not_updated.append(rows)
        elif self._gets_part_of_change(node, new_target):
            self._partial.append(rows)

    def _find_invalid_components(self, node: AssignedNode, after: EffectiveState) -> Mapping[str, str]:
        """Returns the components that invalid merges would still hold. An accepted edit ends its own policy's hold."""
        stored_policies = (
            policy
            for policy in after.policies
            if policy.name != self._name and policy.name not in self._preceding.by_name
        )
        return node.find_invalid_components(replace(after, policies=tuple(stored_policies)))

    def _gets_part_of_change(self, node: AssignedNode, new_target: EffectiveState) -> bool:
        """Returns whether a node lacks a changed component, or another source hides a value that the edit changes."""
        name, (base, new_values, dropped_values) = self._name, self._change
        if find_hiding_source(new_target, name, new_values):
            return True
        if node.find_missing_component(new_target, self._change.components):
            return True
        return bool(
            dropped_values
            and node.is_selected_by(name, base)
            and find_hiding_source(node.effective_with(name, base), name, dropped_values, are_dropped=True)
        )

    def _merge_before_and_after(
        self, node: AssignedNode, pinned: Collection[str]
    ) -> tuple[EffectiveState, EffectiveState]:
        """Returns a node's desired state before and after the edit. Policies named in `pinned` use the revisions
        currently assigned to the node.
        """
        current_state = node.effective if pinned else node.desired
        pins = {name: node.pinned_revision(name) for name in pinned}

        def merge(policies: Iterable[PolicyAtRevision]) -> EffectiveState:
            inherited = (policy for policy in policies if self._state.authority.is_within(node.domain, policy.domain))
            merged_state = node.declaration.merge(order_policies(self._state, inherited))
            self._authorize_exposed_values(current_state, merged_state)
            return merged_state

        stored_policies = self._inputs.get_policies(node.domain, pins).select(node.declaration)
        before = [policy for policy in stored_policies if policy.name not in self._preceding.by_name]
        before += self._preceding.select(node.declaration)
        after = [policy for policy in before if policy.name != self._name]
        after += node.declaration.select([self._edited_policy] if self._edited_policy else [])
        return merge(before) if self._preceding.by_name else current_state, merge(after)

    def _authorize_exposed_values(self, current_state: EffectiveState, previewed_state: EffectiveState) -> None:
        """Raises `AccessDenied` if `previewed_state` reveals policies or values that the caller could not read
        otherwise.
        """
        access = self._access
        for policy in previewed_state.policies:
            if policy not in current_state.policies and (policy.spec.tags or not access.may_write):
                access.require_viewer(policy.domain)
        if not (access.may_write or all(access.can_read(policy.domain) for policy in previewed_state.policies)):
            for source, _, _ in sorted(_get_policy_values(previewed_state) - _get_policy_values(current_state)):
                access.require_viewer(owner_domain(source))


def _get_policy_values(effective: EffectiveState) -> set[tuple[str, GovernedField, Keys]]:
    """Returns the source, field and key path of each effective value that comes from a policy."""
    return {
        (contribution.source, field, keys)
        for field, contributions in effective.contributions.items()
        for keys, contribution in find_winning_contributions(contributions).items()
        if is_policy(contribution.source)
    }


def _contributed_value(contribution: Contribution, keys: Keys) -> object:
    return get_value(contribution.value, keys) if keys else contribution.value


def _find_overridden_values(name: str, effective: EffectiveState) -> Iterator[_Effect]:
    """Yields the values of a policy that another source overrides with a different value."""
    for field, contributions in effective.contributions.items():
        policy_contribution = next(
            (contribution for contribution in contributions if contribution.source == name), None
        )
        if policy_contribution is None or policy_contribution is contributions[-1]:
            continue
        winners = find_winning_contributions(contributions)
        for keys in find_winning_contributions([policy_contribution]):
            winner = winners.get(keys) or next(
                iter(find_winning_contributions(contributions, keys).values()), policy_contribution
            )
            if winner.source != name and _contributed_value(winner, keys) != _contributed_value(
                policy_contribution, keys
            ):
                path = f"{field}.{format_path(keys)}" if keys else str(field)
                is_node_override = winner.source.startswith("nodes/")
                yield _Effect(truncate_value(path), overridden_by="node" if is_node_override else winner.source)
