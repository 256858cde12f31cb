"""Models a node's actual state, and how its agent drains, updates, soaks, rolls back and reports."""

import math
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from controller.fleet.assignment.record import Step
from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.agent.v1 import action_pb2
from souverix.component_versions import explain_irreversible
from souverix.v1 import node_pb2
from tests.simulation.rollouts.commands import Commands
from tests.simulation.rollouts.model import (
    APPLICATION,
    COMPONENTS,
    CRASHES,
    FAILS_LATE,
    FALLS_BACK,
    JOB_COMPONENT,
    UPDATER,
    VERSION,
    Policy,
    Spec,
    Values,
    component_spec,
    crosses_irreversible_reason,
    values_of,
)

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

#: The number of updates that a node reports per component.
UPDATES_KEPT = 4

#: What the hook of a busy node answers.
HOOK_REASON = "calls are in progress"

_HEALTH_IF_DOWN = {False: node_pb2.RUNTIME_HEALTH_OK, True: node_pb2.RUNTIME_HEALTH_FAILED}


@dataclass(slots=True)
class Component:
    """One component. The machine image contains version 0 without a configuration."""

    values: Values = field(default_factory=lambda: {VERSION: 0})
    is_down: bool = False
    #: The policy whose step took the component down, if any.
    broken_by: str = ""
    version_was_declared: bool = False
    is_configured: bool = False
    #: The last spec that the node received, and whether the component has reached it since.
    spec_digest: str = ""
    is_applied: bool = False
    #: The targets that have failed, each with its step ID and whether it was delivered with a configuration.
    failures: list[tuple[Values, str, bool]] = field(default_factory=list)
    #: Newest first.
    updates: list[node_pb2.ComponentUpdate] = field(default_factory=list)

    def target(self, part: action_pb2.ResolvedComponent) -> Values:
        """Returns the values after applying a delivery, which may leave out the version or the configuration."""
        kept = {VERSION: self.values[VERSION]} if part.HasField("document") else self.values
        return kept | values_of(part.target_version, part.document, part.updater)

    def runs(self, values: Values) -> bool:
        """Returns whether the component is healthy and has the given values, which may omit the version."""
        return not self.is_down and self.values == {VERSION: self.values[VERSION]} | values

    def has_failed(self, values: Values) -> bool:
        """Returns whether any update to these values has failed."""
        return any(values == failed for failed, *_ in self.failures)

    def would_repeat_failure(self, part: action_pb2.ResolvedComponent, step: str) -> bool:
        """Returns whether a delivery has failed in a step, or in any if `step` is empty.

        As in the agent, an empty configuration is another target than no configuration.
        """
        return any(
            (failed, has_document) == (self.target(part), part.HasField("document")) and step in ("", at)
            for failed, at, has_document in self.failures
        )


class Update(NamedTuple):
    """Components that change together and roll back together."""

    parts: dict[str, action_pb2.ResolvedComponent]
    targets: Spec
    #: The ID of the step that the update belongs to, if any.
    step: str
    soak_ms: int
    #: Whether every changed value is unbudgeted. The update then needs no slot, even with a step's terms.
    is_unbudgeted: bool
    #: The revisions from which the targets were built.
    pins: dict[Policy, str]
    #: The time from which the update must not start, by a correct clock.
    deadline_ms: float

    @property
    def policy(self) -> str:
        """The resource name of the policy whose budget must cover the update, if any."""
        return "" if self.is_unbudgeted else "/".join(self.step.split("/")[:4])


class Node:
    """One machine with its agent."""

    def __init__(self, rollouts: Rollouts, name: str, domain: str) -> None:
        self._rollouts, self._world = rollouts, rollouts.fleet.world
        self.name, self.subject = name, f"nodes/{name}"
        #: The domain whose controller the agent connects to.
        self.domain = domain
        self.is_online = True
        #: Changes whenever the agent's stream ends.
        self.connection = 0
        #: Whether the components' hook postpones all changes.
        self.is_busy = False
        self.components = {name: Component() for name in (*COMPONENTS, APPLICATION)}
        #: The update that has started, and the one that the hook postpones.
        self.update: Update | None = None
        self.postponed_update: Update | None = None
        #: While `update` soaks, the values that each of its components would roll back to.
        self._rollback_targets: Spec = {}
        #: Every target that a component was restarted with.
        self.restarts: list[tuple[str, Values]] = []
        #: What the node ran when a step's target had run successfully, by step ID.
        self.soaked: dict[str, list[Spec]] = {}
        #: The steps that the last delivery belongs to. Its terms name only the newest.
        self.open_steps: list[Step] = []
        #: The revisions from which the last delivery was built.
        self.delivered_pins: dict[Policy, str] = {}
        #: The values of the last delivery that need no slot. See `Rollouts.find_unbudgeted_values`.
        self.unbudgeted_values: Spec = {}
        self.commands = Commands(rollouts, self)
        self.was_offline = self.has_failed = False
        self.moves = 0
        #: When the node was last created, retagged or moved, or when its master-of-record caught up with that.
        self.reassigned_ms = 0
        self.report = node_pb2.ActualState()
        self._delivered = action_pb2.ResolvedConfig()
        #: How far a correct clock was ahead of the sender of `_delivered`.
        self._clock_offset_ms = 0
        self.inspect()

    @property
    def is_down(self) -> bool:
        """Whether any component is down."""
        return any(component.is_down for component in self.components.values())

    def receive(self, delivered: action_pb2.ResolvedConfig, send_ms: int) -> None:
        """Accepts a new desired state, whose deadlines are relative to the sender's time `send_ms`."""
        self._clock_offset_ms = self._world.wall_ms - send_ms
        self.commands.instruct(delivered, self._clock_offset_ms)
        if delivered.offline_components:
            delivered = deepcopy(delivered)
            for name in delivered.offline_components:
                del delivered.components[name]
        self._delivered = delivered
        is_report_due = False
        for name, part in sorted(delivered.components.items()):
            component = self.components[name]
            if part.spec_digest != component.spec_digest:
                component.spec_digest, component.is_applied = part.spec_digest, False
            if part.target_version and not component.version_was_declared:
                component.version_was_declared = is_report_due = True
        if self._mark_applied() or is_report_due:
            self.inspect()
        self._interrupt_if_instructed()
        self._start_next()

    def _interrupt_if_instructed(self) -> None:
        """Ends a soak that the delivered state interrupts. Without that instruction, every change waits for a soak."""
        update, parts, terms = self.update, self._delivered.components, self._delivered.terms
        if update is None or not self._is_soaking(update):
            return
        if not any(
            (name in terms.components and terms.attempt != update.step) or self.components[name].target(part) != values
            for name, values in update.targets.items()
            if (part := parts.get(name)) and part.interrupted_attempt == update.step
        ):
            return
        self._world.trace(f"{self.name} interrupts {update.step}")
        if not self._rollback_targets:
            self._succeed(update)
            return
        self.update = None
        self.restarts += self._rollback_targets.items()
        for name, values in self._rollback_targets.items():
            self.components[name].values = values
        self._set_state(update, node_pb2.UPDATE_STATE_INTERRUPTED)

    def _is_soaking(self, update: Update) -> bool:
        return all(self.components[name].updates[0].state == node_pb2.UPDATE_STATE_SOAKING for name in update.targets)

    def _find_rollback_targets(self, update: Update) -> Spec:
        """Returns the current values of an update's components, or nothing if any of them cannot be rolled back."""
        components = {name: self.components[name] for name in update.targets}
        is_reversible = not any(
            e.is_down or name == APPLICATION or crosses_irreversible_reason(update.targets[name], e.values)
            for name, e in components.items()
        )
        return {name: e.values for name, e in components.items() if is_reversible}

    def _mark_applied(self) -> bool:
        """Marks the components that are at rest at their delivered spec, and returns whether there were any."""
        reached = [
            component
            for name, part in self._delivered.components.items()
            if not (component := self.components[name]).is_applied
            and component.target(part) == component.values
            and not any(e.state == node_pb2.UPDATE_STATE_APPLYING for e in component.updates[:1])
        ]
        for component in reached:
            component.is_applied = True
        return bool(reached)

    def set_online(self, is_online: bool) -> None:
        """Connects or disconnects the node. An offline node goes on with its update, but starts no other."""
        self._world.trace(f"{self.name} is {'online' if is_online else 'offline'}")
        self.was_offline |= not is_online
        self.connection += 1
        self.is_online, self._delivered = is_online, action_pb2.ResolvedConfig()
        self._rollouts.notify_controller(self)

    def set_busy(self, is_busy: bool) -> None:
        """Makes the hook postpone all changes, or lets the postponed ones start."""
        self._world.trace(f"{self.name} is {'busy' if is_busy else 'no longer busy'}")
        self.is_busy = is_busy
        self.commands.resume()
        self._replace_postponed_update(self.postponed_update)
        self.inspect()

    def note_soaked(self, step: str) -> None:
        """Records that the target of the step with the ID `step` has run successfully."""
        running = {name: component.values for name, component in self.components.items()}
        if running not in (specs := self.soaked.setdefault(step, [])):
            specs.append(running)

    def fail(self, component: Component) -> None:
        """Takes a component down outside an update."""
        component.is_down = self.has_failed = True
        self._rollouts.budgets.exempt.add(self)
        self.inspect()

    def repair(self, names: Iterable[str]) -> None:
        """Restarts the named components and clears their failed updates, as an operator would."""
        for component in map(self.components.__getitem__, names):
            component.is_down, component.broken_by = False, ""
            component.failures.clear()
        self.inspect()

    def inspect(self) -> None:
        """Creates a new report."""
        self._rollouts.causes.check(self)
        self._mark_applied()
        report = node_pb2.ActualState(
            runtime={"health": _HEALTH_IF_DOWN[self.is_down]}, applications={"updaters": [UPDATER]}
        )
        report.report_time.FromMilliseconds(self._next_report_ms())
        for name, component in self.components.items():
            spec, is_configured = component_spec(name, component.values), component.is_configured
            report.components.add(
                name=name,
                version=spec.target_version,
                updater=spec.updater,
                is_application=name == APPLICATION,
                configuration=spec.configuration if is_configured else None,
                config_hash=compute_configuration_hash(spec.configuration) if is_configured else "",
                health=_HEALTH_IF_DOWN[component.is_down] if spec.target_version else None,
                updates=component.updates,
                version_was_declared=component.version_was_declared,
                configuration_was_declared=is_configured,
                drain=self._describe_drain(name),
                applied_spec_digest=component.spec_digest if component.is_applied else "",
            )
        self.report = report
        self._rollouts.notify_controller(self)

    def _describe_drain(self, name: str) -> node_pb2.Drain | None:
        if self.commands.postponed and name == JOB_COMPONENT:
            return node_pb2.Drain(reason=HOOK_REASON, is_for_command=True)
        is_postponed = self.postponed_update is not None and name in self.postponed_update.targets
        return node_pb2.Drain(reason=HOOK_REASON) if is_postponed else None

    def _start_next(self) -> None:
        if self.update is None:
            for open_step in filter(self._runs, self.open_steps):
                self.note_soaked(open_step.id)
            self._replace_postponed_update(self._find_next_update())

    def _replace_postponed_update(self, update: Update | None) -> None:
        """Cancels the postponed update, and starts or postpones `update` unless its deadline has passed."""
        old = self.postponed_update
        if update is not None and self._world.wall_ms >= update.deadline_ms:
            update = None
        if self.is_busy and old and update and (old.targets, old.step) == (update.targets, update.step):
            self.postponed_update = update
            return
        self.postponed_update = None
        for name in old.targets if old else ():
            del self.components[name].updates[0]
        if update is not None:
            self._stage(update)
        elif old is not None:
            self._world.trace(f"{self.name} drops {old.targets} {old.step}")
            self.inspect()

    def _find_next_update(self) -> Update | None:
        parts, terms, deadlines = self._delivered.components, self._delivered.terms, self._delivered.start_deadlines
        groups = [(list(terms.components), terms.attempt)]
        groups += [([name], "") for name in sorted(parts) if name not in terms.components]
        for names, step in groups:
            targets = {name: self.components[name].target(parts[name]) for name in names}
            targets = {n: target for n, target in targets.items() if target != self.components[n].values}
            targets = {n: e for n, e in targets.items() if not self.components[n].would_repeat_failure(parts[n], step)}
            if targets:
                soak_ms = terms.soak_time.ToMilliseconds()
                times_ms = (deadlines[name].ToMilliseconds() for name in targets if name in deadlines)
                deadline_ms = min(times_ms, default=math.inf) + self._clock_offset_ms
                is_unbudgeted = self._is_unbudgeted(targets)
                return Update(dict(parts), targets, step, soak_ms, is_unbudgeted, self.delivered_pins, deadline_ms)
        return None

    def _is_unbudgeted(self, targets: Spec) -> bool:
        return all(
            values == self.components[name].values | self.unbudgeted_values.get(name, {})
            for name, values in targets.items()
        )

    def _runs(self, step: Step) -> bool:
        """Returns whether a step's components are healthy and as delivered, whichever update brought them there."""
        parts = self._delivered.components
        components = [
            (self.components[e.name], parts[e.name])
            for e in step.components
            if e.name in parts and not self._is_irreversible(e.name, parts[e.name])
        ]
        return bool(components) and all(c.target(part) == c.values and not c.is_down for c, part in components)

    def _stage(self, update: Update) -> None:
        for name in update.targets:
            component, part = self.components[name], update.parts[name]
            record = node_pb2.ComponentUpdate(
                version=part.target_version,
                previous_version=component_spec(name, component.values).target_version,
                config_hash=compute_configuration_hash(part.document) if part.HasField("document") else "",
                attempt=update.step,
            )
            record.start_time.FromMilliseconds(self._next_report_ms())
            component.updates = [record, *component.updates][:UPDATES_KEPT]
        if self.is_busy:
            self._world.trace(f"{self.name} postpones {update.targets} {update.step}")
            self.postponed_update = update
            self._set_state(update, node_pb2.UPDATE_STATE_STAGING)
        else:
            self._start(update)

    def _start(self, update: Update) -> None:
        self._world.trace(f"{self.name} starts {update.targets} {update.step}")
        self._rollouts.restrictions.update_started(self, update)
        self._rollouts.groups.change_started(self, update.targets)
        self.update = update
        if update.policy:
            self._rollouts.budgets.check(update.policy)
        self._set_state(update, node_pb2.UPDATE_STATE_APPLYING)
        self._rollouts.after(self._world.between(30, 300), self._apply, update)

    def _apply(self, update: Update) -> None:
        if rejected := tuple(name for name in update.targets if self._is_irreversible(name, update.parts[name])):
            self._fail(update, node_pb2.UPDATE_STATE_FAILED, rejected)
            return
        self.restarts += update.targets.items()
        if failed := _components_with(update, FALLS_BACK):
            self._fail(update, node_pb2.UPDATE_STATE_ROLLED_BACK, failed)
            return
        self._rollback_targets = self._find_rollback_targets(update)
        crashed = _components_with(update, CRASHES)
        for name in crashed or update.targets:
            component = self.components[name]
            self._rollouts.kept_changes.check_update(self, name, update.targets[name], update.pins)
            if component.is_down != bool(crashed):
                component.broken_by = update.policy if crashed else ""
            component.values, component.is_down = update.targets[name], bool(crashed)
            component.is_configured |= update.parts[name].HasField("document")
            component.failures = [e for e in component.failures if e[0] != component.values]
        if crashed:
            self._fail(update, node_pb2.UPDATE_STATE_ROLLED_BACK, crashed, is_stuck=True)
        elif update.step:
            self._set_state(update, node_pb2.UPDATE_STATE_SOAKING)
            self._rollouts.after(update.soak_ms, self._succeed, update)
        else:
            self._succeed(update)

    def _is_irreversible(self, name: str, part: action_pb2.ResolvedComponent) -> bool:
        running = component_spec(name, self.components[name].values).target_version
        return bool(
            part.target_version and explain_irreversible(running, part.target_version, part.irreversible_versions)
        )

    def _fail(
        self, update: Update, state: node_pb2.UpdateState, failed: tuple[str, ...], *, is_stuck: bool = False
    ) -> None:
        """Ends an update because of the components in `failed`. The others only roll back with them."""
        self._world.trace(f"{self.name} {'is down' if is_stuck else 'falls back'}")
        self.update, self.has_failed = None, True
        for name, values in update.targets.items():
            self.components[name].failures.append((values, update.step, update.parts[name].HasField("document")))
            record = self.components[name].updates[0]
            record.state = node_pb2.UPDATE_STATE_STUCK if is_stuck and name in failed else state
            record.update_time.FromMilliseconds(self._next_report_ms())
            record.failed_component = "" if name in failed else failed[0]
        self.inspect()
        self._start_next()

    def _succeed(self, update: Update) -> None:
        if self.update is not update:
            return  # The soak was interrupted.
        self._world.trace(f"{self.name} is updated")
        self.update = None
        self.note_soaked(update.step)
        self._set_state(update, node_pb2.UPDATE_STATE_SUCCEEDED)
        for name in _components_with(update, FAILS_LATE):
            self._rollouts.after(self._world.between(100, 1500), self._fail_late, self.components[name])
        self._start_next()

    def _fail_late(self, component: Component) -> None:
        if FAILS_LATE in component.values.values() and self.update is None:
            self._world.trace(f"{self.name} fails late")
            self.fail(component)

    def _set_state(self, update: Update, state: node_pb2.UpdateState) -> None:
        for name in update.targets:
            self.components[name].updates[0].state = state
        self.inspect()

    def _next_report_ms(self) -> int:
        return max(self._world.wall_ms, self.report.report_time.ToMilliseconds() + 1)


def _components_with(update: Update, value: int) -> tuple[str, ...]:
    return tuple(name for name, values in update.targets.items() if value in values.values())
