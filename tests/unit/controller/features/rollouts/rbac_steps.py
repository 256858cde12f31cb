"""A controller with RBAC and rollouts: a region with a zone, a second region, and users with roles in each."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from controller.config.sections import AccessSection
from controller.fleet.assignment.assigned import Assignments
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, POLICY
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    connectivity_pb2,
    domain_pb2,
    job_pb2,
    node_pb2,
    options_pb2,
    policy_pb2,
    rollout_pb2,
    supply_chain_pb2,
)
from tests.support.builders.components import app, declared_app, running_app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.policies import write_policy
from tools.lab.waiting import DEADLINE_S


def _as(user: str) -> Any:
    return {"metadata": (("souverix-principal", f"user:{user}"),)}


#: ADMIN may do everything. ALICE and BOB are admins of "zone" and "other". OLGA is an operator of "region".
ADMIN, ALICE, BOB, OLGA = map(_as, ("admin", "alice", "bob", "olga"))
NAME = "domains/zone/policies/r1"
JOB = "domains/zone/jobs/j1"
V2 = node_pb2.DesiredState(components=app("2.0"))


@contextlib.asynccontextmanager
async def serve_with_rbac(directory: Path) -> AsyncIterator[Controller]:
    """Runs a controller with the domains "region", its child "zone", and "other"."""
    async with serve_root(directory, access=AccessSection("enforce", ("user:admin",))) as controller:
        for domain, parent, role, members in (
            ("region", "global", options_pb2.ROLE_OPERATOR, ["user:olga"]),
            ("zone", "region", options_pb2.ROLE_DOMAIN_ADMIN, ["user:alice", "user:bob"]),
            ("other", "global", options_pb2.ROLE_DOMAIN_ADMIN, ["user:alice", "user:bob"]),
        ):
            spec = domain_pb2.DomainSpec(parent=parent)
            creation = domain_pb2.CreateDomainRequest(domain_id=domain, spec=spec)
            await controller.stub.CreateDomain(creation, **ADMIN)
            binding = access_pb2.CreateRoleBindingRequest(
                domain=domain, binding_id="b1", spec=access_pb2.RoleBindingSpec(role=role, members=members)
            )
            await controller.stub.CreateRoleBinding(binding, **ADMIN)
        yield controller


async def set_domain(controller: Controller, domain: str, by: Any = ADMIN, **spec: Any) -> None:
    changed = domain_pb2.Domain(name=f"domains/{domain}", spec=domain_pb2.DomainSpec(**spec))
    request = domain_pb2.UpdateDomainRequest(domain=changed)
    request.update_mask.paths.extend(f"spec.{name}" for name in spec)
    await controller.stub.UpdateDomain(request, **by)


async def add_node(controller: Controller, node: str, domain: str = "zone", **fields: Any) -> None:
    """Creates a node that is connected, and has reported."""
    request = node_pb2.CreateNodeRequest(domain=domain, node_id=node, **fields)
    await controller.stub.CreateNode(request, **ADMIN)
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await write_unchecked(controller, Key(domain, f"nodes/{node}", LINK_STATE), live)
    await write_unchecked(
        controller, Key(domain, f"nodes/{node}", ACTUAL_STATE), node_pb2.ActualState(components=running_app("0.1"))
    )
    await controller.replica.nodes.catch_up()


async def write_unchecked(controller: Controller, key: Key, body: Any, principal: str = "user:alice") -> None:
    """Writes a record without admission checks, as if it had been replicated from another controller."""

    def draft(proposal: Proposal) -> None:
        if key.aspect == POLICY:
            write_policy(proposal, key.domain, key.subject.partition("/")[2], body, principal=principal)
        else:
            proposal.write(*key, body, principal=principal)

    await controller.replica.journal().submit(draft)


async def move_node(controller: Controller, node: str, domain: str, by: Any = ALICE) -> None:
    await controller.stub.MoveNode(node_pb2.MoveNodeRequest(name=f"nodes/{node}", domain=domain), **by)


async def start_rollout(controller: Controller, by: Any = ALICE, name: str = NAME, **spec: Any) -> None:
    """Creates a policy, by default a staged one for version 2.0."""
    _, domain, _, policy_id = name.split("/")
    spec = {"components": app("2.0"), "strategy": {}} | spec
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id=policy_id, spec=spec)
    await controller.stub.CreatePolicy(request, **by)


async def start_job(controller: Controller, by: Any = ALICE, **spec: Any) -> None:
    await controller.stub.CreateJob(job_pb2.CreateJobRequest(domain="zone", job_id="j1", spec=spec), **by)


async def edit_policy(controller: Controller, by: Any = ALICE, name: str = NAME, **spec: Any) -> None:
    request = policy_pb2.UpdatePolicyRequest(policy={"name": name, "spec": spec})
    request.update_mask.paths.extend(f"spec.{field}" for field in spec)
    await controller.stub.UpdatePolicy(request, **by)


async def control_rollout(controller: Controller, action: Any, by: Any, name: str = NAME, **fields: Any) -> str:
    """Controls a rollout, and returns the affected revision."""
    request = rollout_pb2.ControlRolloutRequest(name=name, action=action, **fields)
    return str((await controller.stub.ControlRollout(request, **by)).revision)


async def approve(controller: Controller, by: Any = BOB, name: str = NAME, **fields: Any) -> None:
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_APPROVE, by, name, **fields)


async def override_rollout(controller: Controller, by: Any, reason: str, name: str = NAME, **fields: Any) -> None:
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_OVERRIDE, by, name, reason=reason, **fields)


async def create_artifact(controller: Controller, domain: str, artifact: str, version: str, digit: str) -> None:
    spec = artifact_pb2.ArtifactSpec(
        kind=supply_chain_pb2.ARTIFACT_KIND_PACKAGE, component="app", version=version, digest=f"sha256:{digit * 64}"
    )
    request = artifact_pb2.CreateArtifactRequest(domain=domain, artifact_id=artifact, spec=spec)
    await controller.stub.CreateArtifact(request, **ADMIN)


async def get_policy(controller: Controller, name: str = NAME) -> policy_pb2.Policy:
    reply = await controller.stub.GetPolicy(policy_pb2.GetPolicyRequest(name=name), **ADMIN)
    policy: policy_pb2.Policy = reply.policy
    return policy


async def get_rollout(controller: Controller, name: str = NAME) -> rollout_pb2.Rollout:
    reply = await controller.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=name), **ADMIN)
    rollout: rollout_pb2.Rollout = reply.rollout
    return rollout


async def wait_for_rollout(controller: Controller, holds: Any, name: str = NAME) -> rollout_pb2.Rollout:
    """Waits until a rollout fulfils a condition, and returns it."""
    async with asyncio.timeout(DEADLINE_S):
        while not holds(rollout := await get_rollout(controller, name)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return rollout


def assigned_version(controller: Controller, node: str, domain: str = "zone") -> str:
    """Returns the version that is assigned to a node."""
    assigned = Assignments(controller.replica.state, domain).read_node(f"nodes/{node}")
    return declared_app(assigned.effective.desired).target_version
