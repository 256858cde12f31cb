"""Begins the updates of nodes by a rollout: it writes what they should have, or the command that they carry out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from controller.features.rollouts.run import Run
from controller.fleet.command.issuing import MAX_TTL_S, command_id_of
from controller.fleet.command.messages import subject_of_command
from controller.fleet.connectivity.schedule import visit_within_ms
from controller.fleet.facts import Facts, set_time, timestamp
from controller.fleet.lifecycle.transitions import takes_desired_state
from controller.fleet.rollout.attempts import (
    HOLDING_SLOT,
    IN_PROGRESS,
    State,
    attempt_key,
    has_target,
    limits_of,
)
from controller.fleet.rollout.demands import Declaration
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.effective import (
    EffectiveState,
    PolicyAt,
    effective_state,
    policies_along,
    versions_in,
)
from controller.fleet.twin.node import find_node
from federation.events.aspects import ACTUAL_STATE, COMMAND, DESIRED_STATE, LIFECYCLE, LINK_STATE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2, node_pb2, rollout_pb2

#: Updates that begin in one commit. Each takes a quarter of a millisecond, and calls are not answered meanwhile.
UPDATES_PER_COMMIT = 4


class _UpdateBatch(NamedTuple):
    """What all updates that begin together have in common."""

    run: Run
    spec: rollout_pb2.RolloutSpec
    target: str
    command: facts_pb2.CommandFact
    principal: str
    #: For `effective_state`.
    policies: Sequence[PolicyAt]
    supply_policy: AdmissionPolicy


def begin_updates(
    proposal: Proposal,
    run: Run,
    rollout: Declaration,
    target: str,
    nodes: Sequence[tuple[str, int]],
    controller: str,
) -> Sequence[tuple[str, int]]:
    """Begins the updates of nodes in the domain of a run: all that get a command, or else a few. Returns the others,
    for the next commit. `nodes` are their ids, each with its wave. `target` is from `declared`.
    """
    spec = rollout.spec
    command = _command(run, rollout, proposal.wall_ms, controller)
    shared = _UpdateBatch(
        run,
        spec,
        target,
        command,
        f"controller:{controller}",
        policies_along(proposal, run.domain),
        AdmissionPolicy(proposal, 0),
    )
    batch_size = len(nodes) if spec.HasField("action") else UPDATES_PER_COMMIT
    for node_id, wave in nodes[:batch_size]:
        if _begin_update(proposal, shared, f"nodes/{node_id}", wave):
            command.nodes.append(node_id)
    if spec.HasField("action") and command.nodes:
        command.target_count = len(command.nodes)
        links = (LINK_STATE.read(proposal, run.domain, f"nodes/{node}") for node in command.nodes)
        expire_ms = command.expire_time.ToMilliseconds() + max(map(visit_within_ms, links))
        command.expire_time.FromMilliseconds(min(expire_ms, proposal.wall_ms + MAX_TTL_S * 1000))
        key = Key(run.domain, subject_of_command(command.command_id), COMMAND)
        proposal.write(*key, command, principal=shared.principal)
    return nodes[batch_size:]


def lives_in(facts: Facts, domain: str, subject: str) -> bool:
    """Tells whether a node ("nodes/{id}") exists in a domain."""
    node_at = find_node(facts, subject)
    return node_at is not None and node_at.home.domain == domain


def _command(run: Run, rollout: Declaration, now_ms: int, controller: str) -> facts_pb2.CommandFact:
    """Returns the command for nodes that begin now, still without them."""
    spec = rollout.spec
    ttl_ms = min(limits_of(spec).timeout_ms, MAX_TTL_S * 1000)
    return facts_pb2.CommandFact(
        command_id=command_id_of(f"controller:{controller}", f"{run.domain} {run.name} {now_ms}"),
        action=spec.action,
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
        issue_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + ttl_ms),
        issuing_controller=controller,
        reason=run.name,
        override_constraints=spec.override_constraints,
        override_domain=rollout.revision.override_domain if spec.override_constraints else "",
    )


def _begin_update(proposal: Proposal, shared: _UpdateBatch, subject: str, wave: int) -> bool:
    """Declares the target for a node, and notes what was there before. Returns False for a node that has changed, and
    is left out.
    """
    run, spec, principal = shared.run, shared.spec, shared.principal
    if not lives_in(proposal, run.domain, subject):
        return False
    lifecycle = LIFECYCLE.read(proposal, run.domain, subject)
    earlier = attempt_key(run.domain, subject).read(proposal)
    is_busy = earlier is not None and State(earlier.state) in IN_PROGRESS
    slot_holder = earlier if earlier is not None and State(earlier.state) in HOLDING_SLOT else None
    if is_busy or not takes_desired_state(lifecycle):
        return False
    key = Key(run.domain, subject, DESIRED_STATE)
    current = key.read(proposal) or node_pb2.DesiredState()
    desired = node_pb2.DesiredState()
    if spec.undoes:
        if earlier is None or earlier.rollout != spec.undoes:
            return False
        desired.CopyFrom(earlier.before)
    else:
        desired.CopyFrom(current)
        if spec.target.HasField("configuration"):
            desired.ClearField("configuration")
        desired.MergeFrom(spec.target)
    report = ACTUAL_STATE.read(proposal, run.domain, subject) or node_pb2.ActualState()
    attempt = facts_pb2.RolloutAttempt(
        rollout=run.name,
        target=shared.target,
        wave=wave,
        state=facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING,
        known_report_time=report.report_time,
        known_health=report.runtime.health,
        known_version=slot_holder.known_version if slot_holder else report.reported_version,
        before=slot_holder.before if slot_holder else current,
        refused_targets=earlier.refused_targets if earlier is not None else (),
    )
    if earlier is not None:
        is_alike = bool(earlier.command_id) == spec.HasField("action")
        attempt.other_target = earlier.other_target if is_alike else earlier.target
    set_time(attempt.begin_time, proposal.wall_ms)
    set_time(attempt.update_time, proposal.wall_ms)
    if spec.HasField("action"):
        attempt.command_id = shared.command.command_id
        # The answer is the evidence. Without a change, the next report can take minutes.
        attempt.ClearField("known_report_time")
        proposal.write(*attempt_key(run.domain, subject), attempt, principal=principal)
        return True
    mark = proposal.mark()

    def declare() -> EffectiveState:
        if desired != current:
            proposal.write(*key, desired, principal=run.name)
        return effective_state(proposal, run.domain, subject, shared.policies, shared.supply_policy)

    effective = declare()
    is_undeclared = not effective.desired.target_version
    if spec.undoes and is_undeclared and earlier and earlier.wanted.target_version:
        proposal.revert(mark)
        desired.target_version = earlier.known_version
        effective = declare()
    attempt.wanted.CopyFrom(effective.desired if spec.undoes else spec.target)
    if desired == current and has_target(report, attempt.wanted):
        # Nothing changes, so the next report can take minutes.
        attempt.ClearField("known_report_time")
    overruled = why_overruled(effective, desired)
    if overruled:
        proposal.revert(mark)
        attempt.state = facts_pb2.ROLLOUT_ATTEMPT_STATE_FAILED
        attempt.reason = overruled
    proposal.write(*attempt_key(run.domain, subject), attempt, principal=principal)
    return True


def why_overruled(effective: EffectiveState, declared_state: node_pb2.DesiredState) -> str:
    """Returns why a node would not get what a rollout declares for it; empty if it gets it."""
    in_force = versions_in(effective.desired)
    overruled_fields = [
        str(declared)
        for declared, version in versions_in(declared_state).items()
        if in_force.get(declared) != version
    ]
    if declared_state.config_hash not in ("", effective.desired.config_hash):
        overruled_fields.append("configuration")
    if not overruled_fields:
        return ""
    return f"{effective.decided_by.get(overruled_fields[0], 'the admission policy')} decides {overruled_fields[0]}"
