"""A zone with RBAC that is partitioned from the root, and has one user for each role."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from controller.auth.roles import Role
from federation.events.aspects import EXISTENCE, POLICY, ROLE_BINDING
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2
from souverix.v1 import access_pb2, authority_pb2, conflict_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.policies import write_policy
from tools.lab.waiting import until

ZONE = "zone-a"
EXISTS, GONE = records_pb2.Existence(exists=True), records_pb2.Existence(exists=False)

OPERATOR, ADMIN = as_caller("user:operator"), as_caller("user:admin")
#: An operator of the zone who may also read the root's domain, and an operator of the root's domain.
READER, ROOT_OPERATOR = as_caller("user:reader"), as_caller("user:root-operator")
FLEET_ADMIN = as_caller("user:root")


def role_binding_spec(role: Role, *members: str) -> access_pb2.RoleBindingSpec:
    return access_pb2.RoleBindingSpec(role=role.value, members=members)


async def _write(at: Controller, key: Key, body: Any, *, unconfirmed: bool = False) -> None:
    """Writes a record without any checks. A policy also gets its revision."""
    if key.aspect != POLICY:
        await at.write(key, body, unconfirmed=unconfirmed)
        return
    policy = key.subject.partition("/")[2]
    await at.replica.journal().submit(
        lambda p: write_policy(p, key.domain, policy, body, principal="user:test", unconfirmed=unconfirmed)
    )


class PartitionedZone:
    """The zone's controller `zone`, and the root's controller `root`."""

    def __init__(self, root: Controller, here: Controller) -> None:
        self.root, self.zone = root, here

    async def declare(self, key: Key, body: Any) -> None:
        """Creates a resource at the root, and replicates it to the zone."""
        await self.root.write(Key(*key[:2], EXISTENCE), EXISTS)
        await _write(self.root, key, body)
        await self.zone.receive_from(self.root)

    async def lose(self, key: Key, loser: Any, winner: Any) -> Any:
        """Creates a conflict. Returns the request that restores the losing value."""
        await self.root.receive_from(self.zone)
        await _write(self.root, key, loser, unconfirmed=True)
        await _write(self.zone, key, winner)
        await self.zone.receive_from(self.root)
        conflicts = self.zone.state.conflicts
        conflict_id = conflicts.open_keys[key]
        await until(lambda: conflict_id in conflicts.recorded, "the record")
        assert self.value(key) == winner
        return conflict_pb2.RestoreConflictValueRequest(name=f"conflicts/{conflict_id}", controller=self.root.name)

    def value(self, key: Key) -> Any:
        winner = self.zone.state.winner(key)
        return winner.body() if winner is not None else None


@contextlib.asynccontextmanager
async def run_partitioned_zone(
    directory: Path, autonomy: authority_pb2.Autonomy | None = None
) -> AsyncIterator[PartitionedZone]:
    async with run_unlinked_federation(directory) as federation:
        root = await federation.start_root()
        here = await federation.start_below(root, "zone-a-control", ZONE, autonomy=autonomy)
        await root.receive_from(here)
        zone = PartitionedZone(root, here)
        for domain, role, members in (
            (ZONE, Role.OPERATOR, (OPERATOR, READER)),
            (ZONE, Role.DOMAIN_ADMIN, (ADMIN,)),
            (ROOT, Role.VIEWER, (READER,)),
            (ROOT, Role.OPERATOR, (ROOT_OPERATOR,)),
            (ROOT, Role.FLEET_ADMIN, (FLEET_ADMIN,)),
        ):
            key = Key(domain, f"bindings/{role.label}", ROLE_BINDING)
            await zone.declare(key, role_binding_spec(role, *(member.principal for member in members)))
        root.replica.authorizer.enforced = here.replica.authorizer.enforced = True
        yield zone
