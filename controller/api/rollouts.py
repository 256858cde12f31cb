"""RolloutService: declares rollouts, and lets people steer them. `rollout_reports.py` plans and explains them.

`controller/reconcilers/rollouts.py` carries them out.
"""

from __future__ import annotations

from controller.api.resources import Change, ResourceMethods
from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.fleet.command.issuing import check_action
from controller.fleet.facts import Facts, body_of, timestamp
from controller.fleet.resource import ResourceKind
from controller.fleet.rollout.accounts import budget_of, places_taken
from controller.fleet.rollout.run import Run, declared, strictest_order, target_of
from controller.fleet.twin.fields import accept_desired_state, check_size, check_text
from controller.readmodel.rollout_nodes import check_filters
from controller.replica.writes import WriteContext, audit_override
from federation.errors import InvalidField
from federation.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, rollout_pb2

#: Most waves of a rollout. People plan with fewer than ten.
MAX_WAVES = 32


class RolloutMethods(ResourceMethods[rollout_pb2.Rollout]):
    """The rollouts of one replica."""

    kind = ResourceKind(rollout_pb2.Rollout, "rollouts", "rollout", "rollout_run")

    def check(self, spec: rollout_pb2.RolloutSpec) -> None:
        """Checks a rollout, and sets the hash of its configuration. Raises `InvalidWrite`, which names the field."""
        check_size(spec, "spec")
        check_text(spec.display_name, "spec.display_name")
        check_text(spec.override_constraints, "spec.override_constraints")
        what = spec.target != node_pb2.DesiredState(), bool(spec.undoes), spec.HasField("action")
        if sum(what) != 1:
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
        if any(wave.percent > 100 for wave in spec.waves):
            raise InvalidField("spec.waves.percent", "must be at most 100")
        for name in ("soak_time", "node_timeout"):
            if getattr(spec, name).ToNanoseconds() < 0:
                raise InvalidField(f"spec.{name}", "must not be negative")
        check_filters(spec)

    def decide(self, change: Change) -> None:
        """Notes when the target was declared, and why constraints are overridden. Raises `InvalidField`."""
        if change.new is None:
            return
        if change.old is None or target_of(change.old) != target_of(change.new):
            key = Key(change.domain, change.subject, "rollout_order")
            order = facts_pb2.RolloutOrder(
                number=strictest_order(change.draft.proposal, key).number,
                target_time=timestamp(change.draft.proposal.wall_ms),
                target_principal=change.caller.principal,
            )
            change.draft.write(*key, order)
        if change.new.undoes:
            undone = body_of(
                change.draft.proposal, Key(*self.kind.named(change.new.undoes), "rollout")
            )
            if undone is not None and undone.HasField("action"):
                raise InvalidField(
                    "spec.undoes", "is a rollout of a command, which cannot be undone"
                )
        why = change.new.override_constraints
        if why and (change.old is None or change.old.override_constraints != why):
            name = self.kind.name(change.domain, change.subject)
            audit_override(change.draft, change.domain, name, why)

    def complete(self, resource: rollout_pb2.Rollout, facts: Facts, subject: str) -> None:
        """Fills in how far the rollout is."""
        resource.budget.CopyFrom(budget_of(resource.spec))
        run = body_of(facts, Run(resource.domain, resource.domain, subject).key_in(resource.domain))
        order = strictest_order(facts, Key(resource.domain, subject, "rollout_order"))
        if run is None or run.target != declared(resource.spec, order):
            return
        resource.state, resource.reason = run.state, run.reason
        resource.released_waves = run.released_waves
        resource.state_time.CopyFrom(run.state_time)
        resource.waves.extend(run.waves)
        resource.used.CopyFrom(places_taken(run.waves))

    async def control_rollout(
        self, request: rollout_pb2.ControlRolloutRequest, caller: Caller
    ) -> rollout_pb2.ControlRolloutResponse:
        """Notes what a person wants. The reconciler of the domain follows it."""
        domain, subject = self.kind.named(request.name)
        check_text(request.reason, "reason")
        if not request.action:
            raise InvalidField("action", "is required")

        def decide(draft: WriteContext) -> None:
            spec = self._present(draft.proposal, domain, subject, "")
            key = Key(domain, subject, "rollout_order")
            before = strictest_order(draft.proposal, key)
            order = facts_pb2.RolloutOrder(
                action=request.action,
                reason=request.reason,
                number=before.number + 1,
                approved_target=before.approved_target,
                target_time=before.target_time,
                target_principal=before.target_principal,
            )
            if request.action == rollout_pb2.ROLLOUT_ACTION_APPROVE:
                if before.target_principal == caller.principal:
                    raise AccessDenied(
                        f"{caller.principal} declared this rollout: another person must approve it",
                        principal=caller.principal,
                    )
                order.approved_target = declared(spec, before)
            draft.write(*key, order)

        reply: rollout_pb2.ControlRolloutResponse = await self.write(
            request, caller, domain, subject, decide
        )
        return reply
