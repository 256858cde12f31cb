"""Finds the values of managed declarations that a node does not get, because an unmanaged declaration hides them.

A value is *hidden* if the merge of the managed declarations alone has it, and the merge of all declarations does not.
For example, the files declare `trunk: primary`:

    another declaration with higher precedence            hidden
    An unmanaged policy sets `trunk: backup` or null.     Yes.
    An unmanaged policy sets `trunk: primary`, or `ttl`.  No.
    An unmanaged policy uninstalls the component.         Yes.
    A policy that other files manage sets `backup`.       No. If a third one hides `backup`, that is the hidden value.
"""

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from google.protobuf.struct_pb2 import Struct, Value

from controller.fleet.configuration_drift import Leaf, format_path, value_to_leaf
from controller.fleet.desired.effective import (
    EffectiveState,
    GovernedField,
    NodeDeclaration,
    PolicyAtRevision,
    StateDeclaration,
)
from controller.fleet.desired.sources import contributions_by_key, find_winning_contributions
from controller.fleet.documents import Keys, get_value
from controller.fleet.drift_waivers import COMPONENTS_FIELD, CONFIGURATION_FIELD
from controller.fleet.provenance import read_apply_status
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.state_view import StateView, committed_state, get_effective_ms
from federation.events.aspects import DESIRED_STATE, POLICY_REVISION
from federation.events.identifiers import Key
from federation.fields.provenance import iter_fields, read_provenance, to_json_path
from souverix.manual_changes import OWNER_LABEL, paths_overlap
from souverix.v1.node_pb2 import DesiredState


class HiddenValue(NamedTuple):
    """A value that `resource` declares and `hidden_by` hides. Both are names of policies or nodes."""

    resource: str
    field: GovernedField
    #: The path within a configuration. Empty for other fields.
    keys: Keys
    hidden_by: str

    @property
    def path(self) -> str:
        """The value's path, as in a waiver."""
        return f"{self.field}.{format_path(self.keys)}" if self.keys else str(self.field)


class Origin(NamedTuple):
    """Who made a change, why, and when, in milliseconds since the epoch."""

    principal: str = ""
    reason: str = ""
    time_ms: int = 0


def is_policy_managed(state_view: StateView, policy: PolicyAtRevision) -> bool:
    """Returns whether `apply` has written a policy, or its label names an owner."""
    spec, status = policy.key.read(state_view), read_apply_status(state_view, policy.key)
    return bool(status and status.managed) or bool(spec and spec.labels.get(OWNER_LABEL))


def read_manual_override_paths(state_view: StateView, node: NodeDeclaration) -> list[str] | None:
    """Returns the JSON paths of the manual changes to an override, or None if `apply` has never written it."""
    key = Key(node.domain, node.subject, DESIRED_STATE)
    provenance = read_provenance(key, state_view.siblings(key), committed_state(state_view).rank)
    return None if provenance is None else list(iter_fields(provenance.changes))


def find_hidden_values(
    node: NodeDeclaration,
    policies: Collection[PolicyAtRevision],
    unmanaged_policies: Collection[str],
    manual_paths: Collection[str] | None,
) -> dict[HiddenValue, Leaf]:
    """Returns a node's hidden values, each with the value that the node gets instead.

    `policies` select the node, and are ordered by `sort_by_precedence`. `manual_paths` is the result of
    `read_manual_override_paths`.
    """
    unmanaged = set(unmanaged_policies)
    if node.override.ByteSize() and (manual_paths is None or manual_paths):
        unmanaged.add(node.subject)
    if not unmanaged:
        return {}
    actual = node.merge(list(policies))
    managed_node = node._replace(override=DesiredState()) if node.subject in unmanaged else node
    managed = managed_node.merge([policy for policy in policies if policy.name not in unmanaged])
    return {
        hidden: leaf
        for field in managed.contributions
        for hidden, leaf in _compare_field(managed, actual, field, unmanaged)
        if hidden.hidden_by != node.subject or _is_manual(node, hidden, manual_paths)
    }


def read_policy_origin(state_view: StateView, policy: PolicyAtRevision, hidden: HiddenValue) -> Origin:
    """Returns the origin of the revision since which a policy has had its value at a hidden path.

    An edit of another value therefore changes neither the author nor the age.
    """
    history = read_policy_history(state_view, policy.domain, policy.policy)
    if (first := history.current) is None:
        return Origin()
    value = _read_value(first.spec, hidden.field, hidden.keys)
    # A policy can also hide a value without naming it, by replacing the document or uninstalling the component.
    for revision in history.revisions if value is not None else ():
        if history.is_older(revision, first):
            if _read_value(revision.spec, hidden.field, hidden.keys) != value:
                break
            first = revision
    write = state_view.winner(Key(policy.domain, first.rollout.subject, POLICY_REVISION))
    return Origin(first.record.author, write.event().reason if write else "", first.time_ms)


def read_override_origin(state_view: StateView, node: NodeDeclaration) -> Origin:
    """Returns the origin of the last write to a node's override."""
    key = Key(node.domain, node.subject, DESIRED_STATE)
    if (write := state_view.winner(key)) is None:
        return Origin()
    return Origin(write.principal, write.event().reason, get_effective_ms(state_view, key, write))


def _compare_field(
    managed: EffectiveState, actual: EffectiveState, field: GovernedField, unmanaged: Collection[str]
) -> Iterator[tuple[HiddenValue, Leaf]]:
    contributions, actual_contributions = managed.contributions[field], actual.contributions.get(field, ())
    is_document = field.name == CONFIGURATION_FIELD
    winners = contributions_by_key(actual_contributions)
    for keys, declaring in (contributions_by_key(contributions) if is_document else {(): contributions[-1]}).items():
        expected, value = (_read_value(state.desired, field, keys) for state in (managed, actual))
        if _is_satisfied(expected, value):
            continue
        candidates = [winners[keys]] if keys in winners else []
        candidates = candidates or [*find_winning_contributions(actual_contributions, keys).values()]
        # Otherwise, a source uninstalls the component or prevents its removal.
        candidates += (
            values[-1] for other, values in actual.contributions.items() if other.component == field.component
        )
        if hiding := next((candidate for candidate in candidates if candidate.source in unmanaged), None):
            leaf = value_to_leaf(value) if is_document and value is not None else value
            yield HiddenValue(declaring.source, field, keys, hiding.source), leaf if field.component else None


def _read_value(declaration: StateDeclaration, field: GovernedField, keys: Keys) -> Any:
    """Returns a string, constraints or a configuration's `Value`, or None if the value is unset."""
    if not field.component:
        return declaration.constraints if declaration.HasField("constraints") else None
    if (component := declaration.components.get(field.component)) is None:
        return None
    value = getattr(component, field.name)
    if not isinstance(value, Struct):
        return value or None
    return None if (nested_value := get_value(value, keys)).HasField("null_value") else nested_value


def _is_satisfied(expected: Any, value: Any) -> bool:
    """Returns whether a node gets a declared value. An empty object requires only that there is an object."""
    if all(isinstance(side, Value) and side.HasField("struct_value") for side in (expected, value)):
        return True
    return bool(expected == value)


def _is_manual(node: NodeDeclaration, hidden: HiddenValue, manual_paths: Collection[str] | None) -> bool:
    """Returns whether the part of an override that hides a value comes from somewhere else than files."""
    field, key = hidden.field, Key(node.domain, node.subject, DESIRED_STATE)
    if manual_paths is None or _read_value(node.override, field, hidden.keys) is None:
        return True
    path = (COMPONENTS_FIELD, field.component, field.name, *hidden.keys) if field.component else (field.name,)
    return any(paths_overlap(to_json_path(key, path), manual_path) for manual_path in manual_paths)
