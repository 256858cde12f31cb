"""Starts rollouts at a controller, and simulates its nodes."""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Any

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import Step, read_assignment
from controller.fleet.assignment.states import StepPhase
from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.writes.proposal import Proposal
from souverix.v1 import connectivity_pb2, domain_pb2, job_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app, declared_app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import draft_node, submit
from tests.unit.controller.harness import Controller
from tools.lab.waiting import DEADLINE_S, until

OK, FAILED = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_FAILED
NAME, JOB = f"domains/{ROOT}/policies/r1", f"domains/{ROOT}/jobs/j1"
NO_TIME = timedelta(microseconds=1)
V2 = app("2.0")
CANARY = rollout_pb2.RolloutWave(name="canary", node_filter="id = canary")

RUNNING, PAUSED = rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_PAUSED
TAIL, COMPLETED = rollout_pb2.ROLLOUT_STATE_TAIL, rollout_pb2.ROLLOUT_STATE_COMPLETED
ABORTED = rollout_pb2.ROLLOUT_STATE_ABORTED


def write_report(
    proposal: Proposal, node: str, version: str = "1.0", update: Any = None, health: Any = OK, attempt: str = ""
) -> None:
    """Writes a node's report. `update` is the state of its last update, to version 2.0 in the step `attempt`."""
    state = node_pb2.ActualState(
        components=running_app(version, health=health),
        runtime=node_pb2.RuntimeState(health=health),
        report_time=timestamp(proposal.wall_ms),
    )
    if update is not None:
        state.components[0].updates.add(version="2.0", state=update, attempt=attempt, start_time=state.report_time)
    proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, state, principal=f"node:{node}")


def write_link_state(proposal: Proposal, node: str, *, is_live: bool = True) -> None:
    state = connectivity_pb2.LinkState(mode=f"CONNECTIVITY_MODE_{'LIVE' if is_live else 'AUTONOMOUS'}")
    proposal.write(ROOT, f"nodes/{node}", LINK_STATE, state, principal="controller:test")


async def add_nodes(controller: Controller, *nodes: str, is_live: bool = True) -> None:
    """Adds nodes that run version 1.0 and have no pins."""
    # A leader that is still starting would take these links for its predecessor's, and wait for their heartbeats.
    await controller.clock.idle()
    for node in nodes:
        writes = draft_node, partial(write_link_state, is_live=is_live), write_report
        await submit(controller, *(partial(write, node=node) for write in writes))


def _spec(components: Any, strategy: dict[str, Any]) -> policy_pb2.PolicySpec:
    return policy_pb2.PolicySpec(components=components, strategy={"soak_time": NO_TIME, **strategy})


async def start_rollout(controller: Controller, policy_id: str = "r1", target: Any = V2, **strategy: Any) -> None:
    """Creates a staged policy with the components `target`."""
    request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=policy_id, spec=_spec(target, strategy))
    await controller.stub.CreatePolicy(request)


async def edit_policy(controller: Controller, target: Any = V2, name: str = NAME, **strategy: Any) -> None:
    """Replaces a policy's components and strategy."""
    policy = policy_pb2.Policy(name=name, spec=_spec(target, strategy))
    await controller.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy, update_mask={"paths": ["spec"]}))


async def start_job(controller: Controller, action: Any = None, ttl: timedelta | None = None, **strategy: Any) -> None:
    """Creates `JOB`, by default a restart."""
    spec = job_pb2.JobSpec(action=action or {"restart": {}}, ttl=ttl, strategy={"soak_time": NO_TIME, **strategy})
    await controller.stub.CreateJob(job_pb2.CreateJobRequest(domain=ROOT, job_id="j1", spec=spec))


async def set_node_override(controller: Controller, node: str, override: node_pb2.DesiredState) -> None:
    changed = node_pb2.Node(name=f"nodes/{node}", desired_state=override)
    await controller.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=changed))


async def set_constraints(controller: Controller, **spec: Any) -> None:
    """Replaces the root domain's constraints and freezes."""
    domain = domain_pb2.Domain(name=f"domains/{ROOT}", spec=spec)
    mask = {"paths": ["spec.constraints", "spec.freezes"]}
    await controller.stub.UpdateDomain(domain_pb2.UpdateDomainRequest(domain=domain, update_mask=mask))


async def get_rollout(controller: Controller, name: str = NAME) -> rollout_pb2.Rollout:
    reply = await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=name))
    rollout: rollout_pb2.Rollout = reply.rollout
    return rollout


async def explain_rollout(
    controller: Controller, name: str = NAME, **fields: Any
) -> rollout_pb2.ExplainRolloutResponse:
    request = rollout_pb2.ExplainRolloutRequest(name=name, **fields)
    reply: rollout_pb2.ExplainRolloutResponse = await controller.stub.ExplainRollout(request)
    return reply


async def control_rollout(controller: Controller, action: Any, name: str = NAME, **fields: Any) -> None:
    await controller.stub.ControlRollout(rollout_pb2.ControlRolloutRequest(name=name, action=action, **fields))


def get_assigned_spec(controller: Controller, node: str) -> node_pb2.DesiredState:
    """Returns the merge of a node's pinned revisions and its override."""
    return Assignments(controller.replica.state, ROOT).read_node(f"nodes/{node}").effective.desired


def nodes_assigned_version(controller: Controller, version: str = "2.0") -> list[str]:
    """Returns the nodes that are assigned a version."""
    nodes = sorted(subject.removeprefix("nodes/") for subject in controller.replica.state.iter_subjects(ROOT, "nodes"))
    return [node for node in nodes if declared_app(get_assigned_spec(controller, node)).target_version == version]


def list_steps(controller: Controller, node: str) -> list[Step]:
    return list(read_assignment(controller.replica.state, ROOT, f"nodes/{node}").steps)


def step_state(controller: Controller, node: str) -> StepPhase | None:
    """Returns the state of a node's last step."""
    return next((StepPhase(step.state) for step in reversed(list_steps(controller, node))), None)


async def wait_for_rollout_state(controller: Controller, state: Any, name: str = NAME) -> rollout_pb2.Rollout:
    """Waits until a rollout is in a state, and returns it."""
    async with asyncio.timeout(DEADLINE_S):
        while (rollout := await get_rollout(controller, name)).state != state:  # noqa: ASYNC110
            await asyncio.sleep(0.25)
    return rollout


async def respond(controller: Controller, node: str, to: str, expected: StepPhase, **fields: Any) -> None:
    """Waits until a node is assigned the version `to`, writes its report, and waits for the step's state."""
    await until(lambda: node in nodes_assigned_version(controller, to))
    await controller.clock.advance(seconds=0.01)
    await submit(controller, partial(write_report, node=node, **fields))
    await until(lambda: step_state(controller, node) is expected)


async def report_update_success(controller: Controller, *nodes: str, version: str = "2.0") -> None:
    for node in nodes:
        await respond(controller, node, version, StepPhase.SUCCEEDED, version=version)


async def report_rollback(controller: Controller, node: str) -> None:
    await respond(controller, node, "2.0", StepPhase.FAILED, update=node_pb2.UPDATE_STATE_ROLLED_BACK)


async def report_crash(controller: Controller, node: str) -> None:
    await respond(controller, node, "2.0", StepPhase.STUCK, version="2.0", health=FAILED)
