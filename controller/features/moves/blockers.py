"""Finds what a move would lose or leave behind. Each sentence has its cure. The coordinator and the source both ask."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from controller.fleet.assignment.record import read_assignment, step_in_progress
from controller.fleet.commands.delivery import TERMINAL_STATES, DeliveryState, DeliveryTarget
from controller.fleet.commands.messages import delivery_key, get_delivery_state
from controller.fleet.facts import Facts, exists, summarize_names
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.rollouts.runs import runs_in
from controller.fleet.trust import trust_on_path
from controller.fleet.twin.domain import is_known_domain
from federation.events.aspects import (
    ACTUAL_STATE,
    COMMAND,
    LIFECYCLE,
    PLACEMENT,
)
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.moves import moves_in_domain, read_reply
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import move_pb2, rollout_pb2

#: Most ids in one sentence. The others are counted.
MAX_NAMED = 5

_REVOKED = (LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED)

#: States in which a rollout still depends on the source's reports.
_IN_WAVES = (rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_PAUSED)

#: States in which a job has yet to reach some nodes.
_PENDING = (*_IN_WAVES, rollout_pb2.ROLLOUT_STATE_WAITING, rollout_pb2.ROLLOUT_STATE_TAIL)


def blockers(
    state: FederationState, source: str, ancestor: str, reader: str, now_ms: int
) -> Iterator[str]:
    """Yields why a domain cannot move now. `ancestor` contains both parents; `reader` is the coordinator's domain."""
    table = state.authority
    if below := [each for each in table.children_of(source) if is_known_domain(state, each)]:
        yield (
            f"{source} has the domains {summarize_names(below, MAX_NAMED)} below it, which cannot change their parent: move "
            "their sites first, or place their nodes elsewhere and delete them"
        )
    if table.records[source].next_master:
        yield f"the authority over {source} is being transferred: wait for the end of that"
    yield from rotations(state, source)
    for last in moves_in_domain(state, source):
        if last.successor == source and last.open_writers:
            writers = summarize_names(last.open_writers, MAX_NAMED)
            yield f"{writers} may still write for {source} in {last.source}: wait for that move to close, or close it"
    if keeper := restricting_domain(state, OBSERVATIONS, source, reader):
        yield f"{keeper} keeps the observations of {source}, so they cannot be copied: lift its restricted_data first"
    if commands := list(_open_commands(state, source, now_ms)):
        yield f"commands are not copied, and {summarize_names(commands, MAX_NAMED)} have not ended: wait, or cancel them"
    if rollouts := sorted({*_open_rollouts(state, source, ancestor), *_updating(state, source)}):
        yield f"rollouts are not copied, and {summarize_names(rollouts, MAX_NAMED)} have not ended: wait, or abort them"


def arrivals(state: FederationState, domain: str) -> Iterator[str]:
    """Yields a blocker for each site that a domain has accepted as a child, and that is still on its way.

    Only the domain's own controller asks. It knows the moves of all coordinators, of which one may not believe the
    other.
    """
    for move in moves_in_domain(state, domain):
        is_accepted = move.parent == domain and read_reply(state, move, domain).HasField("offer")
        is_open = move.phase != move_pb2.MOVE_PHASE_CANCELLED
        if is_accepted and is_open and state.authority.path_of(move.successor) is None:
            yield f"{move.source} is moving below {domain}: cancel that move at {move.coordinator}, or this one"


def rotations(state: FederationState, domain: str) -> Iterator[str]:
    """Yields a blocker for each authority that is being replaced, at or above a domain."""
    for trust in trust_on_path(state, domain):
        if trust.is_rotating:
            yield f"the authority of {trust.fact.domain} is being replaced: finish that rotation"


def lives_in(facts: Facts, domain: str, subject: str) -> bool:
    """Tells whether a node is placed in a domain, and is not deleted."""
    placement = PLACEMENT.read(facts, domain, subject)
    return placement is not None and placement.domain == domain and exists(facts, domain, subject)


def must_follow(facts: Facts, domain: str, subject: str) -> bool:
    """Tells whether a node lives in a domain, and may still have an agent."""
    stage = get_lifecycle_stage(LIFECYCLE.read(facts, domain, subject))
    return lives_in(facts, domain, subject) and stage not in _REVOKED


def unable_to_follow(facts: Facts, domain: str, subjects: list[str]) -> Iterator[str]:
    """Yields the ids of those nodes whose agents would not get a certificate of the successor."""
    for subject in subjects:
        report = ACTUAL_STATE.read(facts, domain, subject)
        if report is not None and not report.follows_moves and must_follow(facts, domain, subject):
            yield subject.partition("/")[2]


def left_behind(nodes: list[str]) -> str:
    """Returns the blocker for the result of `unable_to_follow`."""
    return (
        f"the agents of {summarize_names(nodes, MAX_NAMED)} would not follow: update them, and give them an enrollment address "
        "and a directory for their certificate; or delete these nodes"
    )


def _open_commands(state: FederationState, domain: str, now_ms: int) -> Iterator[str]:
    for subject in state.subjects_of(domain, "commands"):
        command = COMMAND.read(state, domain, subject)
        if command is not None and command.expire_time.ToMilliseconds() > now_ms:
            keys = (
                delivery_key(DeliveryTarget(domain, command.command_id, n)) for n in command.nodes
            )
            if any(
                DeliveryState(get_delivery_state(state, key)) not in TERMINAL_STATES for key in keys
            ):
                yield command.command_id


def _open_rollouts(state: FederationState, source: str, ancestor: str) -> Iterator[str]:
    """Yields the rollouts that are between waves, and the unfinished jobs that would not reach the successor."""
    for run in runs_in(state, source):
        record = run.key_in(run.owner).read(state)
        if not run.is_job:
            is_open = record is not None and record.state in _IN_WAVES and not record.is_stable
        else:
            states = _IN_WAVES if state.authority.is_within(ancestor, run.owner) else _PENDING
            is_open = exists(state, run.owner, run.subject) and (
                record is None or record.state in states
            )
        if is_open:
            yield f"{run.owner}/{run.id}"


def _updating(state: FederationState, domain: str) -> Iterator[str]:
    """Yields the rollouts that update a node now. One that was aborted still completes these updates."""
    has_rollouts = any(state.subjects_of(domain, kind) for kind in ("runs", "jobruns"))
    facts = StateScan(state)
    for subject in state.subjects_of(domain, "nodes") if has_rollouts else ():
        step = step_in_progress(read_assignment(facts, domain, subject))
        if step is not None and lives_in(facts, domain, subject):
            yield "/".join(islice(step.source.split("/"), 1, None, 2))
