"""A controller with roles and rollouts: a region with a zone, a second region, and people with roles in each."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from controller.config.sections import AccessSection
from controller.fleet.twin.effective import effective_state
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.v1 import (
    access_pb2,
    connectivity_pb2,
    domain_pb2,
    node_pb2,
    options_pb2,
    rollout_pb2,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import root_served
from tools.lab.waiting import DEADLINE_S


def _as(user: str) -> Any:
    return {"metadata": (("souverix-principal", f"user:{user}"),)}


#: ADMIN may do everything. ALICE and BOB are admins of "zone" and "other". OLGA is an operator of "region".
ADMIN, ALICE, BOB, OLGA = map(_as, ("admin", "alice", "bob", "olga"))
NAME = "domains/zone/rollouts/r1"
V2 = node_pb2.DesiredState(target_version="2.0")


@contextlib.asynccontextmanager
async def serving_people(directory: Path) -> AsyncIterator[Controller]:
    """The domains are "region" with "zone" below it, and "other"."""
    async with root_served(directory, access=AccessSection("enforce", ("user:admin",))) as served:
        for domain, parent, role, members in (
            ("region", "global", options_pb2.ROLE_OPERATOR, ["user:olga"]),
            ("zone", "region", options_pb2.ROLE_DOMAIN_ADMIN, ["user:alice", "user:bob"]),
            ("other", "global", options_pb2.ROLE_DOMAIN_ADMIN, ["user:alice", "user:bob"]),
        ):
            spec = domain_pb2.DomainSpec(parent=parent)
            creation = domain_pb2.CreateDomainRequest(domain_id=domain, spec=spec)
            await served.stub.CreateDomain(creation, **ADMIN)
            binding = access_pb2.CreateRoleBindingRequest(
                domain=domain,
                binding_id="b1",
                spec=access_pb2.RoleBindingSpec(role=role, members=members),
            )
            await served.stub.CreateRoleBinding(binding, **ADMIN)
        yield served


async def set_domain(served: Controller, domain: str, by: Any = ADMIN, **spec: Any) -> None:
    changed = domain_pb2.Domain(name=f"domains/{domain}", spec=domain_pb2.DomainSpec(**spec))
    request = domain_pb2.UpdateDomainRequest(domain=changed)
    request.update_mask.paths.extend(f"spec.{name}" for name in spec)
    await served.stub.UpdateDomain(request, **by)


async def add_node(served: Controller, node: str, domain: str = "zone", **fields: Any) -> None:
    """Creates a node that is connected, and has reported."""
    request = node_pb2.CreateNodeRequest(domain=domain, node_id=node, **fields)
    await served.stub.CreateNode(request, **ADMIN)
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await write(served, Key(domain, f"nodes/{node}", LINK_STATE), live)
    await write(served, Key(domain, f"nodes/{node}", ACTUAL_STATE), node_pb2.ActualState())
    await served.replica.nodes.caught_up()


async def write(served: Controller, key: Key, body: Any, principal: str = "user:alice") -> None:
    """Writes a fact past all rules, as it comes from another controller."""

    def draft(proposal: Proposal) -> None:
        proposal.write(*key, body, principal=principal)

    await served.replica.journal().submit(draft)


async def move(served: Controller, node: str, domain: str, by: Any = ALICE) -> None:
    await served.stub.MoveNode(node_pb2.MoveNodeRequest(name=f"nodes/{node}", domain=domain), **by)


async def start(served: Controller, by: Any = ALICE, name: str = NAME, **spec: Any) -> None:
    _, domain, _, rollout_id = name.split("/")
    request = rollout_pb2.CreateRolloutRequest(
        domain=domain, rollout_id=rollout_id, spec=rollout_pb2.RolloutSpec(**spec)
    )
    await served.stub.CreateRollout(request, **by)


async def edit(served: Controller, by: Any = ALICE, **spec: Any) -> None:
    changed = rollout_pb2.Rollout(name=NAME, spec=rollout_pb2.RolloutSpec(**spec))
    request = rollout_pb2.UpdateRolloutRequest(rollout=changed)
    request.update_mask.paths.extend(f"spec.{name}" for name in spec)
    await served.stub.UpdateRollout(request, **by)


async def control(
    served: Controller, action: Any, by: Any, name: str = NAME, etag: str = ""
) -> None:
    request = rollout_pb2.ControlRolloutRequest(name=name, action=action, etag=etag)
    await served.stub.ControlRollout(request, **by)


async def approve(served: Controller, by: Any = BOB, name: str = NAME, etag: str = "") -> None:
    await control(served, rollout_pb2.ROLLOUT_ACTION_APPROVE, by, name, etag)


async def shown(served: Controller, name: str = NAME) -> rollout_pb2.Rollout:
    reply = await served.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=name), **ADMIN)
    found: rollout_pb2.Rollout = reply.rollout
    return found


async def until_shown(served: Controller, holds: Any, name: str = NAME) -> rollout_pb2.Rollout:
    """Waits until a rollout fulfils a condition, and returns it."""
    async with asyncio.timeout(DEADLINE_S):
        while not holds(found := await shown(served, name)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return found


def version_of(served: Controller, node: str, domain: str = "zone") -> str:
    """Returns the version in a node's effective desired state."""
    return effective_state(served.replica.state, domain, f"nodes/{node}").desired.target_version
