"""Two controllers that may both write the same policy."""

import time
from typing import Any

from federation.events import aspects
from federation.events.clock import ms_to_hlc
from federation.events.identifiers import Key
from souverix.v1 import authority_pb2, conflict_pb2, policy_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import UnlinkedFederation
from tools.lab.waiting import until

POLICY = Key("edge-zone-a1", "policies/base", aspects.POLICY)


class ConflictingPair:
    """A zone that is its own master-of-record, and a root that has also written to the zone's domain."""

    def __init__(self, root: Controller, zone: Controller) -> None:
        self.root, self.zone = root, zone

    async def create_conflict(self, key: Key = POLICY, upper: Any = None, lower: Any = None) -> conflict_pb2.Conflict:
        """Writes at both controllers during a partition, the zone last, and syncs. Returns the zone's conflict."""
        hlc = ms_to_hlc(time.time_ns() // 1_000_000)
        upper = upper or policy_pb2.PolicySpec(version="from-above")
        lower = lower or policy_pb2.PolicySpec(version="from-zone")
        await self.root.write(key, upper, "user:up", hlc=hlc)
        await self.zone.write(key, lower, "user:low", hlc=hlc + 1)
        await self.zone.receive_from(self.root)
        conflict_id = self.zone.state.conflicts.open_keys[key]
        await until(lambda: conflict_id in self.zone.state.conflicts.recorded, "the record")
        await self.root.receive_from(self.zone)
        return await self.get(self.zone, f"conflicts/{conflict_id}")

    async def get(self, at: Controller, name: str) -> conflict_pb2.Conflict:
        reply = await at.api.get_conflict(conflict_pb2.GetConflictRequest(name=name), as_caller())
        conflict: conflict_pb2.Conflict = reply.conflict
        return conflict


async def run_conflicting_pair(
    federation: UnlinkedFederation, autonomy: authority_pb2.Autonomy | None = None
) -> ConflictingPair:
    root = await federation.start_root()
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1", autonomy=autonomy)
    await root.receive_from(zone)
    return ConflictingPair(root, zone)
