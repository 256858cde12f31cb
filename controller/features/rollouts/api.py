"""RolloutService: declares rollouts, and lets people steer them. `reports.py` plans and explains them.

`controller/features/rollouts/reconciler.py` carries them out.
"""

from __future__ import annotations

from typing import Any

from controller.auth.caller import Caller
from controller.features.rollouts.accounts import budget_of, slots_taken
from controller.features.rollouts.nodes import check_filters
from controller.features.rollouts.run import Run
from controller.features.rollouts.shares import share_named, share_of, shares_in
from controller.fleet.command.issuing import check_action
from controller.fleet.facts import Facts
from controller.fleet.layers.modes import with_target_mode
from controller.fleet.resource import ResourceKind
from controller.fleet.rollout.demands import declaration_of, demands_along, missing_approval
from controller.fleet.rollout.edits import order_after_action
from controller.fleet.twin.fields import (
    MAX_COMPONENTS,
    accept_desired_state,
    check_size,
    check_text,
)
from controller.replica.node_rules import freshness_of
from controller.replica.writes import WriteContext
from controller.rpc.paging import listed
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import Scope
from federation.errors import InvalidField
from federation.events.aspects import ROLLOUT, ROLLOUT_ORDER, ROLLOUT_RUN
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, rollout_pb2

#: Most waves of a rollout. People plan with fewer than ten.
MAX_WAVES = 32

#: The order of `active_first`. Running and new rollouts have the place 0.
_PLACES = {
    rollout_pb2.ROLLOUT_STATE_PAUSED: 1,
    rollout_pb2.ROLLOUT_STATE_WAITING: 1,
    rollout_pb2.ROLLOUT_STATE_TAIL: 2,
    rollout_pb2.ROLLOUT_STATE_COMPLETED: 3,
    rollout_pb2.ROLLOUT_STATE_ABORTED: 3,
}


class RolloutMethods(ResourceMethods[rollout_pb2.Rollout]):
    """The rollouts of one replica."""

    kind = ResourceKind(rollout_pb2.Rollout, "rollouts", ROLLOUT, (ROLLOUT_RUN,))
    with_defaults = staticmethod(with_target_mode)

    def check(self, spec: rollout_pb2.RolloutSpec) -> None:
        """Checks a rollout, and sets the hash of its configuration. Raises `InvalidWrite`, which names the field."""
        check_size(spec, "spec")
        check_text(spec.display_name, "spec.display_name")
        check_text(spec.override_constraints, "spec.override_constraints")
        payloads = (
            spec.target != node_pb2.DesiredState(configuration_mode=spec.target.configuration_mode),
            bool(spec.undoes),
            spec.HasField("action"),
        )
        if sum(payloads) != 1:
            raise InvalidField(
                "spec.target", "or spec.undoes or spec.action is required, and only one"
            )
        if spec.HasField("action"):
            check_action(spec.action)
        if spec.undoes:
            self.kind.named(spec.undoes)
        accept_desired_state(spec.target, "spec.target")
        if spec.target.HasField("constraints"):
            raise InvalidField("spec.target.constraints", "cannot be rolled out")
        if len(spec.waves) > MAX_WAVES:
            raise InvalidField("spec.waves", f"holds more than {MAX_WAVES} waves")
        for name in ("percent", "max_failed_percent"):
            if any(getattr(wave, name) > 100 for wave in spec.waves):
                raise InvalidField(f"spec.waves.{name}", "must be at most 100")
        order = spec.component_order
        if len(order) > MAX_COMPONENTS or len(set(order) - {""}) != len(order):
            problem = f"must name at most {MAX_COMPONENTS} components, each once"
            raise InvalidField("spec.component_order", problem)
        for name in ("soak_time", "node_timeout"):
            if getattr(spec, name).ToNanoseconds() < 0:
                raise InvalidField(f"spec.{name}", "must not be negative")
        check_filters(spec)

    def complete(self, resource: rollout_pb2.Rollout, facts: Facts, subject: str) -> None:
        """Fills in how far the rollout is."""
        resource.budget.CopyFrom(budget_of(resource.spec))
        run = Run(resource.domain, resource.domain, subject).key_in(resource.domain).read(facts)
        rollout = declaration_of(facts, resource.domain, subject)
        resource.contents.extend(rollout.order.contents)
        resource.approver = rollout.revision.approver
        resource.awaits_approval = any(
            missing_approval(facts, rollout, domain)
            for domain in (rollout.owner, *demands_along(facts, rollout.owner, rollout.spec))
        )
        if run is None or run.target != rollout.target:
            return
        if _may_go_on(run, rollout.order):
            resource.reason = "its controller has not followed the last change yet"
        else:
            resource.state, resource.reason = run.state, run.reason
        resource.released_waves = run.released_waves
        resource.state_time.CopyFrom(run.state_time)
        resource.waves.extend(run.waves)
        resource.used.CopyFrom(slots_taken(run.waves))

    def required(self, name: str) -> rollout_pb2.Rollout:
        """Returns a rollout, or a domain's share of one. Raises `InvalidWrite`, `NotFound`."""
        if (run := share_named(name)) is None:
            owner, subject = self.kind.named(name)
            run = Run(owner, owner, subject)
        elif run not in shares_in(self._state, run.domain):
            raise self.kind.missing(*name.split("/", 2)[1:])
        return self._shown(run)

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of rollouts. Only those on the page are read in full."""
        state = self._state
        runs = [
            Run(domain, domain, subject)
            for domain in Scope(self._replica, request).domains()
            for subject in state.subjects_of(domain, "rollouts")
            if self.kind.exists(state, domain, subject)
        ]
        runs += shares_in(state, request.domain) if request.include_shares else ()
        by_key = {self._urgency(run) if request.active_first else run.name: run for run in runs}
        return listed(
            request, sorted(by_key), lambda key: self._shown(by_key[key]), total_size=len(runs)
        )

    def _urgency(self, run: Run) -> str:
        """Returns the sort key of `active_first`."""
        record = run.key_in(run.owner).read(self._state)
        if record is None:
            return f"0 0 {run.name}"
        newest_first = 10**15 - record.state_time.ToMilliseconds()
        return f"{_PLACES.get(record.state, 0)} {newest_first:016} {run.name}"

    def _shown(self, run: Run) -> rollout_pb2.Rollout:
        shown, freshness = super().required(run.name), freshness_of(self._replica)
        if run.domain != run.owner:
            shown = share_of(self._state, run, shown, is_cut_off=bool(freshness.lost([run.domain])))
        if cut_off := freshness.cut_off([run.owner, run.domain]):
            shown.unreachable_since_time.FromMilliseconds(min(cut_off.values()))
        return shown

    async def control_rollout(
        self, request: rollout_pb2.ControlRolloutRequest, caller: Caller
    ) -> rollout_pb2.ControlRolloutResponse:
        """Notes what a person wants. The reconciler of the domain follows it.

        Raises `InvalidField` without an action, and `WrongState` if the rollout is aborted.
        """
        domain, subject = self.kind.named(request.name)
        check_text(request.reason, "reason")
        if not request.action or request.action not in rollout_pb2.RolloutAction.values():
            raise InvalidField("action", "is required")

        def decide(context: WriteContext) -> None:
            self._current_value(context.proposal, domain, subject, request.etag)
            declaration = declaration_of(context.proposal, domain, subject)
            order = order_after_action(
                context.proposal, declaration, request.action, request.reason, caller.principal
            )
            context.write(domain, subject, ROLLOUT_ORDER, order)

        reply: rollout_pb2.ControlRolloutResponse = await self.write(
            request, caller, domain, subject, decide
        )
        return reply


def _may_go_on(run: facts_pb2.RolloutRun, order: facts_pb2.RolloutOrder) -> bool:
    """Tells whether a run has stopped, but before an order that may end this. Who waits for the end must not see it."""
    if run.state == rollout_pb2.ROLLOUT_STATE_COMPLETED:
        return run.round < order.round
    is_resumed = order.action == rollout_pb2.ROLLOUT_ACTION_RESUME
    is_paused = run.state == rollout_pb2.ROLLOUT_STATE_PAUSED
    return is_paused and is_resumed and run.followed_order < order.number
