"""Drafts the steps that the engine has chosen. The engine only proposes them, and the gate decides."""

from collections.abc import Callable, Sequence
from typing import Final

from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.nodes import StepStart
from controller.features.rollouts.rollout import Rollout, read_rollout_record
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.record import find_step, write_assignment
from controller.fleet.assignment.soaks import find_awaited_step
from controller.fleet.assignment.states import BROKEN_PHASES, UNAVAILABLE
from controller.fleet.assignment.stepping import StartResult, start_job_step, start_step
from controller.fleet.commands.issuing import MAX_TTL_S, derive_command_id
from controller.fleet.commands.messages import get_command_subject
from controller.fleet.commands.rejections import read_key_resets
from controller.fleet.commands.script_results import choose_result_limit
from controller.fleet.connectivity.schedule import max_connection_gap_ms
from controller.fleet.gate.changes import propose_job_step, propose_step
from controller.fleet.gate.rules import Gate
from controller.fleet.rollouts.jobs import Job
from controller.fleet.rollouts.strategy import get_step_limits
from controller.fleet.state_view import StateView, timestamp
from controller.fleet.twin.node import find_node
from controller.readmodel.redundancy_groups import GroupIndex
from federation.events.aspects import COMMAND, LINK_STATE
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2

#: The maximum number of policy steps per commit. It is small because drafting a commit blocks RPCs.
STEPS_PER_COMMIT: Final = 8


def start_policy_steps(
    proposal: Proposal,
    rollout: Rollout,
    starts: Sequence[StepStart],
    controller: str,
    groups: GroupIndex,
    on_denial: Callable[[str], None],
    *,
    unconfirmed: bool,
) -> Sequence[StepStart]:
    """Adds up to `STEPS_PER_COMMIT` node updates to the proposed commit, and returns the rest for the next commit.

    `on_denial` receives the ID of each node that the gate makes wait.
    """
    domain, principal = rollout.domain_rollout.domain, f"controller:{controller}"
    assignments = Assignments(proposal, domain)
    gate = Gate(proposal, groups.find_nodes, proposal.wall_ms)
    for start in starts[:STEPS_PER_COMMIT]:
        if proposal.is_full or not _is_in_domain(proposal, domain, start.node):
            continue
        node = assignments.read_node(f"nodes/{start.node}")
        if gate.find_waits(node, propose_step(node, rollout.domain_rollout.name, start.node_class.revision)):
            on_denial(start.node)
            continue
        last_step = find_step(node.record, rollout.domain_rollout.name)
        if start.node_class.is_broken and not (last_step and last_step.state in BROKEN_PHASES):
            continue  # The node has recovered, so it may have to wait for its wave.
        if start.needs_slot:
            _pin_hidden_revisions(node, rollout.domain_rollout.name, proposal.wall_ms)
        result = start_step(
            node,
            rollout.domain_rollout.name,
            start.node_class.revision,
            wave=start.wave,
            is_wave_by_id=_is_wave_by_id(rollout, start),
            has_free_slot=start.needs_slot,
            now_ms=proposal.wall_ms,
        )
        if result is not StartResult.NOTHING:
            write_assignment(proposal, domain, node.subject, node.record, principal, unconfirmed=unconfirmed)
            gate.groups.refresh(start.node)
    return starts[STEPS_PER_COMMIT:]


def start_job_steps(
    proposal: Proposal,
    rollout: Rollout,
    job: Job,
    starts: Sequence[StepStart],
    controller: str,
    groups: GroupIndex,
    on_denial: Callable[[str], None],
) -> None:
    """Drafts a job's steps, and a single command that targets all of their nodes.

    Args:
        proposal: The commit being drafted.
        rollout: The job's rollout in the nodes' domain.
        job: The job to run.
        starts: The steps that the engine chose. Must not be empty.
        controller: This controller's ID, which is recorded as the command's issuer.
        groups: Finds the members of the nodes' redundancy groups.
        on_denial: Receives the ID of each node that the gate makes wait.
    """
    domain, now_ms, principal = rollout.domain_rollout.domain, proposal.wall_ms, f"controller:{controller}"
    command_id = derive_command_id(principal, f"{domain} {job.name} {now_ms} {starts[0].node}")
    assignments, nodes = Assignments(proposal, domain), []
    gate = Gate(proposal, groups.find_nodes, proposal.wall_ms)
    for start in starts:
        if proposal.is_full or not _is_in_domain(proposal, domain, start.node):
            continue
        node = assignments.read_node(f"nodes/{start.node}")
        if gate.find_waits(node, propose_job_step(job)):
            on_denial(start.node)
            continue
        result = start_job_step(
            node,
            job.name,
            job.revision,
            command_id,
            wave=start.wave,
            is_wave_by_id=_is_wave_by_id(rollout, start),
            expire_ms=job.expire_ms,
            local_retries=job.decisions.local_retries,
            now_ms=now_ms,
        )
        if result is not StartResult.NOTHING:
            write_assignment(proposal, domain, node.subject, node.record, principal)
            gate.groups.refresh(start.node)
        if result in (StartResult.TOOK_SLOT, StartResult.KEPT_SLOT):
            nodes.append(start.node)
    if not nodes:
        return
    links = (LINK_STATE.read(proposal, domain, f"nodes/{node_id}") for node_id in nodes)
    ttl_ms = get_step_limits(rollout.strategy).timeout_ms + max(map(max_connection_gap_ms, links))
    # The job's filter can match more nodes than it did when the job was created.
    known_count = count_nodes(read_rollout_record(proposal, rollout.domain_rollout, domain).waves, *NODE_STATES)
    command = records_pb2.CommandRecord(
        command_id=command_id,
        action=job.spec.action,
        nodes=nodes,
        target_count=len(nodes),
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
        issue_time=timestamp(now_ms),
        expire_time=timestamp(min(now_ms + min(ttl_ms, MAX_TTL_S * 1000), job.expire_ms)),
        issuing_controller=controller,
        reason=job.name,
        job=job.name,
        issuer_certificate=job.issuer_certificate,
        agent_key_resets=read_key_resets(proposal, domain, nodes, before_ms=job.create_ms),
        max_result_bytes=min(job.spec.max_result_bytes, choose_result_limit(max(known_count, len(nodes)))),
    )
    proposal.write(domain, get_command_subject(command_id), COMMAND, command, principal=principal)


def _pin_hidden_revisions(node: AssignedNode, policy: str, now_ms: int) -> None:
    """Advances the node to the stable revisions of other policies, if doing so does not update any component.

    Otherwise, if `policy` stops overriding a value, the node could receive an outdated value from another policy, such
    as an old password.
    """
    skipped_policies = {policy, *(step.source for step in node.record.steps if step.state in UNAVAILABLE)}
    for name, history in node.assignments.staged.items():
        target = history.target
        is_open = target is not None and target.has_passed_waves and not target.is_paused
        if not (target and is_open) or name in skipped_policies or node.holds_target(name):
            continue
        # The gate has allowed the step that needs this pin, possibly under an exception that only `policy` has.
        if not (find_awaited_step(node, name, target.id, now_ms) or node.explain_blocked_update(name, target.id)):
            start_step(node, name, target.id, wave=0, is_wave_by_id=True, has_free_slot=False, now_ms=now_ms)


def _is_wave_by_id(rollout: Rollout, start: StepStart) -> bool:
    """Returns whether the node's wave is determined by its ID alone, without a node filter or a partial change."""
    waves = rollout.strategy.waves
    return not (start.node_class.is_partial or (start.wave < len(waves) and waves[start.wave].node_filter))


def _is_in_domain(state_view: StateView, domain: str, node: str) -> bool:
    located_node = find_node(state_view, f"nodes/{node}")
    return located_node is not None and located_node.placement.domain == domain
