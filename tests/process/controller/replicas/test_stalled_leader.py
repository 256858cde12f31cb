"""A standby shows recorded node states as current only while its leader can keep them up to date."""

from unittest import mock

import grpc
import pytest

from controller.replica.replica import Replica
from souverix.v1 import node_pb2
from tests.process.controller.replicas.replicated import Replicas
from tools.lab.waiting import until


async def test_a_standby_rejects_current_reads_while_its_leader_cannot_write(replicas: Replicas) -> None:
    leader, standby = replicas.hosts["r1"].replica, (await replicas.start("r2")).replica
    await replicas.wait_until_copied("r1")

    async def list_current_nodes() -> None:
        await replicas.stubs["r2"].ListNodes(node_pb2.ListNodesRequest(), metadata=[("souverix-read", "current")])

    await list_current_nodes()
    blocked_at_leader = property(lambda replica: "the HSM is offline" if replica is leader else "")
    with mock.patch.object(Replica, "signing_blocked", blocked_at_leader):
        await until(lambda: standby.is_stalled, "the leader's report of its stall")
        with pytest.raises(grpc.aio.AioRpcError, match="cannot record reports"):
            await list_current_nodes()

    await until(lambda: not standby.is_stalled, "the end of the stall")
    await list_current_nodes()
