"""A root controller with RBAC, two sibling domains, and an administrator of one of them."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from controller.config.sections import AccessSection
from federation.events.identifiers import Key
from souverix.v1 import access_pb2, domain_pb2, node_pb2, options_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import DEADLINE_S

OURS, THEIRS = "ours", "theirs"

ADMIN: Any = {"metadata": (("souverix-principal", "user:admin"),), "timeout": DEADLINE_S}
#: Domain-admin of `OURS`.
ALICE: Any = {"metadata": (("souverix-principal", "user:alice"),), "timeout": DEADLINE_S}


async def start_with_rbac(tree: ControllerTree) -> None:
    """Starts all controllers with RBAC enabled."""
    for member in tree.places.values():
        member.config = dataclasses.replace(member.config, access=AccessSection("enforce", ("user:admin",)))
    await tree.start()


async def bind_alice(controller: Controller) -> None:
    """Makes Alice domain-admin of `OURS`."""
    spec = access_pb2.RoleBindingSpec(role=options_pb2.ROLE_DOMAIN_ADMIN, members=["user:alice"])
    binding = access_pb2.CreateRoleBindingRequest(domain=OURS, binding_id="alice", spec=spec)
    await controller.stub.CreateRoleBinding(binding, **ADMIN)


async def create_node(controller: Controller, domain: str, node: str) -> None:
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain=domain, node_id=node), **ADMIN)


async def write_record(controller: Controller, key: Key, body: Any) -> None:
    """Commits a record that no method writes, such as a report."""
    await controller.replica.journal().submit(lambda p: p.write(*key, body, principal="node:x"))


@contextlib.asynccontextmanager
async def serve_sibling_domains(directory: Path) -> AsyncIterator[Controller]:
    """Runs the root's controller. `OURS` has the node "own", and `THEIRS` the node "foreign" and a controller."""
    async with run_controller_tree(directory) as tree:
        root = tree.add("global")
        tree.add(THEIRS, "global", master=root.name)
        del tree.places[THEIRS]  # It is declared, but never runs.
        await start_with_rbac(tree)
        creation = domain_pb2.CreateDomainRequest(domain_id=OURS)
        creation.spec.parent = "global"
        await root.stub.CreateDomain(creation, **ADMIN)
        await bind_alice(root)
        await create_node(root, OURS, "own")
        await create_node(root, THEIRS, "foreign")
        yield root
