"""Finds the conditions that block a domain move because data or nodes would be left behind.

Each blocker is a message that includes a remedy. Both the coordinator and the source's controller run these checks.
"""

from collections.abc import Iterator
from itertools import islice

from controller.fleet.assignment.record import find_step_in_progress, read_assignment
from controller.fleet.commands.delivery import DeliveryState, DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key, get_delivery_state
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revisions.history import histories_in
from controller.fleet.rollouts.domain_rollouts import domain_rollouts_in
from controller.fleet.state_view import StateView, exists, summarize_names
from controller.fleet.trust import trust_on_path
from controller.fleet.twin.domain import is_known_domain
from federation.events.aspects import ACTUAL_STATE, COMMAND, LIFECYCLE, PLACEMENT
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.moves import moves_in_domain, read_reply
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import move_pb2, rollout_pb2

#: Maximum number of IDs listed in a message. The rest are summarized as a count.
MAX_LISTED_IDS = 5

_REVOKED_STAGES = (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED)

#: States in which a rollout still depends on the source's reports.
_ACTIVE_ROLLOUT_STATES = (rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_PAUSED)

#: States in which a job has yet to reach some nodes.
_PENDING_JOB_STATES = (*_ACTIVE_ROLLOUT_STATES, rollout_pb2.ROLLOUT_STATE_WAITING, rollout_pb2.ROLLOUT_STATE_TAIL)


def find_move_blockers(
    state: FederationState, source: str, ancestor: str, coordinator_domain: str, now_ms: int
) -> Iterator[str]:
    """Yields the reasons why a domain cannot be moved now.

    Args:
        state: The replicated state.
        source: The domain to move.
        ancestor: The lowest common ancestor of the old and new parents.
        coordinator_domain: The coordinator's domain, which must be allowed to read the source's data.
    """
    table = state.authority
    if children := [child for child in table.list_children(source) if is_known_domain(state, child)]:
        yield (
            f"{source} has child domains {summarize_names(children, MAX_LISTED_IDS)} (move them first, or "
            "move their nodes elsewhere and delete them)"
        )
    if table.records[source].next_master:
        yield f"an authority transfer for {source} is in progress (wait for it to finish)"
    yield from find_rotation_blockers(state, source)
    for previous_move in moves_in_domain(state, source):
        if previous_move.successor == source and previous_move.open_writers:
            writers = summarize_names(previous_move.open_writers, MAX_LISTED_IDS)
            yield (
                f"{writers} may still write to {source} under its former ID {previous_move.source} (wait for the "
                "previous move to close, or close it manually)"
            )
    if restricted_by := restricting_domain(state, OBSERVATIONS, source, coordinator_domain):
        yield (
            f"{restricted_by} restricts the observations of {source}, so they cannot be copied (clear its "
            "restricted_data first)"
        )
    if commands := list(_find_unfinished_commands(state, source, now_ms)):
        yield (
            f"unfinished commands {summarize_names(commands, MAX_LISTED_IDS)} would be lost (wait for them, or "
            "cancel them)"
        )
    if rollouts := sorted(
        {*_find_unfinished_rollouts(state, source, ancestor), *_find_updating_rollouts(state, source)}
    ):
        yield (
            f"unfinished rollouts {summarize_names(rollouts, MAX_LISTED_IDS)} would be lost (wait for them, or "
            "abort them)"
        )
    # Copies have no stamps, so the successor could not write the merge revision.
    if policies := [history.policy for history in histories_in(state, source) if history.awaits_merge]:
        yield (
            f"the concurrent edits of policies {summarize_names(policies, MAX_LISTED_IDS)} have no merge revision yet "
            "(wait for it, or resolve their conflicts)"
        )


def find_incoming_move_blockers(state: FederationState, domain: str) -> Iterator[str]:
    """Yields a blocker for each unfinished move in which `domain` has agreed to be the new parent.

    Only the domain's own controller runs this check. It sees the moves of all coordinators, whereas one coordinator may
    not trust the records of another.
    """
    for move in moves_in_domain(state, domain):
        is_accepted = move.parent == domain and read_reply(state, move, domain).HasField("offer")
        is_active = move.phase != move_pb2.MOVE_PHASE_CANCELLED
        if is_accepted and is_active and state.authority.get_path(move.successor) is None:
            yield (
                f"{move.source} is being moved under {domain} (cancel that move at {move.coordinator}, or "
                "cancel this move)"
            )


def find_rotation_blockers(state: FederationState, domain: str) -> Iterator[str]:
    """Yields a blocker for each CA rotation in progress in a domain or its ancestors."""
    for trust in trust_on_path(state, domain):
        if trust.is_rotating:
            yield f"the CA of {trust.record.domain} is being rotated (finish the rotation first)"


def is_placed_in(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a node is placed in a domain and has not been deleted."""
    placement = PLACEMENT.read(state_view, domain, subject)
    return placement is not None and placement.domain == domain and exists(state_view, domain, subject)


def must_migrate(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a node must migrate with its domain, because it is placed there and may still have an agent."""
    stage = get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject))
    return is_placed_in(state_view, domain, subject) and stage not in _REVOKED_STAGES


def find_stranded_nodes(state_view: StateView, domain: str, subjects: list[str]) -> Iterator[str]:
    """Yields the IDs of the nodes whose agents cannot obtain a certificate from the successor domain."""
    for subject in subjects:
        report = ACTUAL_STATE.read(state_view, domain, subject)
        if report is not None and not report.follows_moves and must_migrate(state_view, domain, subject):
            yield subject.partition("/")[2]


def format_stranded_nodes(nodes: list[str]) -> str:
    """Formats the blocker for the nodes found by `find_stranded_nodes`."""
    return (
        f"the agents on {summarize_names(nodes, MAX_LISTED_IDS)} cannot migrate to the new domain (upgrade "
        "them and configure an enrollment address and a certificate directory, or delete these nodes)"
    )


def _find_unfinished_commands(state: FederationState, domain: str, now_ms: int) -> Iterator[str]:
    for subject in state.table.commands.list_unfinished(domain):
        command = COMMAND.read(state, domain, subject)
        if command is None:
            continue
        keys = (get_delivery_key(DeliveryTarget(domain, command.command_id, node)) for node in command.nodes)
        states = {DeliveryState(get_delivery_state(state, key)) for key in keys}
        may_start = DeliveryState.PENDING in states and command.expire_time.ToMilliseconds() > now_ms
        if may_start or DeliveryState.DISPATCHED in states:
            yield command.command_id


def _find_unfinished_rollouts(state: FederationState, source: str, ancestor: str) -> Iterator[str]:
    """Yields the rollouts whose waves are in progress, and the unfinished jobs that would not reach the successor."""
    for domain_rollout in domain_rollouts_in(state, source):
        record = domain_rollout.key_in(domain_rollout.owner).read(state)
        if not domain_rollout.is_job:
            is_unfinished = record is not None and record.state in _ACTIVE_ROLLOUT_STATES and not record.is_stable
        else:
            unfinished_states = (
                _ACTIVE_ROLLOUT_STATES
                if state.authority.is_within(ancestor, domain_rollout.owner)
                else _PENDING_JOB_STATES
            )
            is_unfinished = exists(state, domain_rollout.owner, domain_rollout.subject) and (
                record is None or record.state in unfinished_states
            )
        if is_unfinished:
            yield f"{domain_rollout.owner}/{domain_rollout.id}"


def _find_updating_rollouts(state: FederationState, domain: str) -> Iterator[str]:
    """Yields the rollouts that are currently updating a node. Even an aborted rollout completes updates in progress."""
    has_rollouts = any(state.iter_subjects(domain, kind) for kind in ("runs", "jobruns"))
    state_view = StateScan(state)
    for subject in state.iter_subjects(domain, "nodes") if has_rollouts else ():
        step = find_step_in_progress(read_assignment(state_view, domain, subject))
        if step is not None and is_placed_in(state_view, domain, subject):
            yield "/".join(islice(step.source.split("/"), 1, None, 2))
