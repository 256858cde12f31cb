"""What an attempt wants of a node: the part of its layer that is in force, and how the node's report compares."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from controller.fleet.facts import Facts
from controller.fleet.layers.attempts import Attempt, id_of
from controller.fleet.supply.admission_policy import main_component
from controller.fleet.supply.applications import reported_updater
from controller.fleet.twin.configuration_drift import configuration_hash
from controller.fleet.twin.documents import leaves, value_at
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import EffectiveState, GovernedField, Step
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from souverix.internal.v1 import facts_pb2
from souverix.settings.applications import REMOVALS, is_as_declared
from souverix.v1 import node_pb2

Wanted = Sequence[facts_pb2.WantedComponent]


class Report(NamedTuple):
    """The newest report of a node. An empty one if it never reported."""

    actual: node_pb2.ActualState
    #: The component to which the node's version belongs. Empty: it is not known.
    own_component: str

    def component(self, name: str) -> node_pb2.ComponentState | None:
        """Returns what is reported of a component, or None. The empty name is the node's own."""
        name = name or self.own_component
        for each in self.actual.components:
            if each.name == name:
                return each
        return None

    def release(self, name: str) -> tuple[str, str]:
        """Returns the version of a component and the hash of its configuration; each empty if it has none."""
        if not name:
            return self.actual.reported_version, self.actual.config_hash
        component = self.component(name) or node_pb2.ComponentState()
        return component.version, component.config_hash

    def lacks(self, name: str) -> bool:
        """Tells whether the node has components, but not this one. Its agent ignores what is declared for it."""
        component = self.component(name)
        return bool(name and self.actual.components) and (
            component is None or component.updater in REMOVALS
        )

    def has(self, wanted: Wanted, policy: str) -> bool:
        """Tells whether the node reports all that is wanted."""
        for each in wanted:
            if not fits(each, *self.release(each.name)):
                return False
            if each.updater and not is_as_declared(
                each.updater, reported_updater(self.actual, each.name)
            ):
                return False
        return policy in ("", self.actual.policy)


def report_of(facts: Facts, domain: str, subject: str) -> Report:
    """Returns the newest report of a node ("nodes/{id}")."""
    actual = ACTUAL_STATE.read(facts, domain, subject) or node_pb2.ActualState()
    return Report(actual, main_component(NODE_SPEC.read(facts, domain, subject), actual))


def fits(wanted: facts_pb2.WantedComponent, version: str, config_hash: str) -> bool:
    """Tells whether a version and a configuration are the wanted ones."""
    return wanted.version in ("", version) and wanted.config_hash in ("", config_hash)


def steps_of(effective: EffectiveState, attempt: Attempt) -> Iterator[tuple[GovernedField, Step]]:
    """Yields what the layer of an attempt sets, whether or not that is in force."""
    attempt_id = id_of(attempt)
    for field, steps in effective.steps.items():
        for step in steps:
            if step.attempt is not None and id_of(step.attempt) == attempt_id:
                yield field, step


def wanted_of(effective: EffectiveState, attempt: Attempt, report: Report) -> tuple[Wanted, str]:
    """Returns what a node must report of each component for an attempt, and the id of the policy.

    A field counts while it has a value of the layer. The components keep the order and the health in `attempt.wanted`.
    """
    desired = effective.desired
    parts = {
        each.name: facts_pb2.WantedComponent(name=each.name, known_health=each.known_health)
        for each in attempt.wanted
    }
    for field, step in steps_of(effective, attempt):
        holder = field.holder_in(desired)
        is_ignored = report.lacks(field.component) and not holder.updater
        if _is_in_force(step, getattr(holder, field.name)) and not is_ignored:
            part = parts.setdefault(
                field.component, facts_pb2.WantedComponent(name=field.component)
            )
            if field.name == VERSION_FIELD:
                part.version = holder.target_version
            elif field.name == UPDATER_FIELD:
                part.updater = holder.updater
            else:
                part.config_hash = configuration_hash(holder.configuration)
    policy = attempt.layer.state.policy
    wanted = [each for each in parts.values() if each.version or each.config_hash or each.updater]
    return wanted, policy if policy == desired.policy else ""


def keeps_values(effective: EffectiveState, attempt: Attempt, report: Report) -> bool:
    """Tells whether the node's own configuration has the keys that a layer merges into it as they are desired."""
    steps = [s for f, s in steps_of(effective, attempt) if f == GovernedField(CONFIGURATION_FIELD)]
    reported, desired = report.actual.configuration, effective.desired.configuration
    if not (report.actual.HasField("configuration") and all(step.merges for step in steps)):
        return False
    keys = (each for step in steps for each in leaves(step.value))
    return all(value_at(reported, each) == value_at(desired, each) for each in keys)


def _is_in_force(step: Step, value: object) -> bool:
    if isinstance(value, str) or step.value == value:
        return bool(step.value == value)
    keys = step._replace(merges=True).keys()
    return not keys or any(value_at(value, k) == value_at(step.value, k) for k in keys)  # type: ignore[arg-type]
