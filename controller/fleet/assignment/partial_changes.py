"""Finds the nodes that get only part of a rollout's change, and so cannot test it.

The *change* is the difference between the last revision that has passed all waves and the target. For example, the
target changes a version and a port, and a node's override sets another version. The node restarts for the port and
stays healthy, which says nothing about the version.

Such a node belongs to the last wave, and its success is never evidence for the revision.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from controller.fleet.desired.effective import Contribution, EffectiveState, GovernedField, list_declared_fields
from controller.fleet.documents import Keys, get_value, is_within, leaf_paths
from controller.fleet.drift_waivers import CONFIGURATION_FIELD
from controller.fleet.revisions.history import PolicyHistory
from souverix.settings.applications import REMOVALS
from souverix.v1.policy_pb2 import PolicySpec

#: Values by field and key path. The path is empty for a version or an updater.
Values = Mapping[GovernedField, Mapping[Keys, Any]]


class Change(NamedTuple):
    """The component values that a rollout has yet to test."""

    #: The ID of the revision from which the change is measured, if any.
    base: str
    #: The values that the target adds or replaces.
    new_values: Values
    #: The values that only the base declares.
    dropped_values: Values

    @property
    def components(self) -> set[str]:
        """The names of the components for which the target declares a new value."""
        return {field.component for field in self.new_values}


def find_untested_change(history: PolicyHistory) -> Change:
    """Returns the change of a policy's rollout. It is empty once the waves have passed, or if a user skips them."""
    target = history.target
    if target is None or target.has_passed_waves or (target.skips_waves and not history.site):
        return Change("", {}, {})
    return measure_change(history, None if target.is_deletion else target.spec)


def measure_change(history: PolicyHistory, target: PolicySpec | None) -> Change:
    """Returns the change that a rollout of `target` must test. `target` is None for the policy's deletion."""
    base = stable if (stable := history.stable) and stable.has_passed_waves else None
    old, new = _read_values(base.spec if base and not base.is_deletion else None), _read_values(target)
    new_values = {
        field: changed
        for field, values in new.items()
        if (changed := {keys: value for keys, value in values.items() if old.get(field, {}).get(keys) != value})
    }
    # Uninstalling a component replaces all of its values.
    uninstalled = {name for name, spec in target.components.items() if spec.updater in REMOVALS} if target else ()
    dropped_values = {
        field: dropped
        for field, values in old.items()
        if field.component not in uninstalled
        if (dropped := {keys: value for keys, value in values.items() if keys not in new.get(field, {})})
    }
    return Change(base.id if base else "", new_values, dropped_values)


def find_hiding_source(state: EffectiveState, policy: str, values: Values, *, are_dropped: bool = False) -> str:
    """Returns the name of a policy or node that takes precedence over any of a policy's `values`, or an empty string.

    `state` is a merge that includes the values. A source with the same value does not hide it, but hides its removal.
    """
    for field, declared in values.items():
        if not (stronger := _list_stronger_contributions(state, policy, field)):
            continue
        component = state.desired.components.get(field.component)
        merged = None if component is None else getattr(component, field.name)
        for keys, value in declared.items():
            if not are_dropped and merged is not None and (get_value(merged, keys) if keys else merged) == value:
                continue
            for contribution in reversed(stronger):
                if _overlaps(keys, contribution.get_key_paths()):
                    source: str = contribution.source
                    return source
    return ""


def _list_stronger_contributions(state: EffectiveState, policy: str, field: GovernedField) -> Sequence[Contribution]:
    contributions = state.contributions.get(field, ())
    for index, contribution in enumerate(contributions):
        if contribution.source == policy:
            return contributions[index + 1 :]
    # Another source removes the component, or prevents its removal.
    return [values[-1] for other, values in state.contributions.items() if other.component == field.component]


def _overlaps(keys: Keys, paths: Iterable[Keys]) -> bool:
    return any(is_within(keys, path) or is_within(path, keys) for path in paths)


def _read_values(spec: PolicySpec | None) -> Values:
    if spec is None:
        return {}
    values: dict[GovernedField, dict[Keys, Any]] = {}
    for field in list_declared_fields(spec):
        if field.component:
            value = getattr(spec.components[field.component], field.name)
            is_document = field.name == CONFIGURATION_FIELD
            values[field] = {keys: get_value(value, keys) for keys in leaf_paths(value)} if is_document else {(): value}
    return values
