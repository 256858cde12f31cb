"""Predicts which nodes the commands and jobs of an import would restart."""

import asyncio
from collections.abc import Iterable, Sequence

import numpy as np

from controller.features.nodes.reads import take_node_snapshot
from controller.features.policies.sampling import MAX_EXAMPLE_NODES
from controller.fleet.audit.changes import truncate_value
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.rollouts.jobs import Job, read_job, why_unapproved
from controller.readmodel.filter import build_rollout_filter
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.bundle.resources import Resource
from federation.errors import InvalidWrite
from federation.events.aspects import COMMAND
from federation.state.state import FederationState
from souverix.v1 import command_pb2, plan_pb2


async def predict_action_restarts(
    replica: Replica, after: FederationState, changed: Iterable[Resource]
) -> list[plan_pb2.PlannedRestart]:
    """Returns an entry for each restart command or job in `changed` that could start in the state `after`."""
    restarts = []
    for resource in changed:
        await asyncio.sleep(0)
        if resource.collection == "commands":
            restarts.append(_predict_command(replica.state, after, resource))
        elif resource.collection == "jobs":
            restarts.append(await _predict_job(replica, after, resource))
    return [restart for restart in restarts if restart is not None and restart.node_count]


def _predict_command(
    before: FederationState, after: FederationState, resource: Resource
) -> plan_pb2.PlannedRestart | None:
    command = COMMAND.read(after, *resource)
    if (
        command is None
        or not command.action.HasField("restart")
        or command.expire_time.ToMilliseconds() <= wall_clock_ms()
        or COMMAND.read(before, *resource) is not None
        or read_cancellations(after, *resource).for_all
    ):
        return None
    return _describe(command.action, f"command {resource.id}", command.nodes, len(command.nodes))


async def _predict_job(replica: Replica, after: FederationState, resource: Resource) -> plan_pb2.PlannedRestart | None:
    domain = resource.get_reader(after.authority, replica.config.controller.domain)
    old, job = (read_job(state, resource.name, domain) for state in (replica.state, after))
    if job is None or not (job.spec.action.HasField("restart") and _is_running(job)):
        return None
    if old is not None and old.revision == job.revision and _is_running(old):
        return None
    try:
        is_selected = build_rollout_filter(job.spec.node_filter, resource.domain)
    except InvalidWrite:  # The rollout cannot select any node either.
        return None
    await replica.nodes.catch_up()
    subtree = after.authority.list_subtree(domain)
    snapshot = take_node_snapshot(replica, get_current_freshness(replica), subtree)
    rows = np.flatnonzero(snapshot.columns.in_domains(set(subtree)))
    rows = rows[is_selected(snapshot, rows) & (snapshot.column("create_ms", rows) <= job.create_ms)]
    node_ids = snapshot.columns.ids.column(rows[:MAX_EXAMPLE_NODES]).tolist()
    source = f"job {resource.domain}/{resource.id}"
    restart = _describe(job.spec.action, source, [node_id.decode() for node_id in node_ids], len(rows))
    if old is not None and old.rollout == job.rollout and _is_released(old):
        restart.action = plan_pb2.RESTART_ACTION_UNSPECIFIED
        restart.reason += " skips the nodes on which it has succeeded"
    return restart


def _is_released(job: Job) -> bool:
    return not (job.is_withheld or job.is_revoked or why_unapproved(job))


def _is_running(job: Job) -> bool:
    return _is_released(job) and not (job.decisions.is_paused or job.has_expired(wall_clock_ms()))


def _describe(
    action: command_pb2.Action, source: str, node_ids: Sequence[str], node_count: int
) -> plan_pb2.PlannedRestart:
    return plan_pb2.PlannedRestart(
        component=truncate_value(action.restart.component),
        action=plan_pb2.RESTART_ACTION_RESTART,
        node_count=node_count,
        nodes=sorted(map(truncate_value, node_ids[:MAX_EXAMPLE_NODES])),
        reason=truncate_value(source),
    )
