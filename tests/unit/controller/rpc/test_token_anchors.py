"""Resume tokens at the other replicas of a controller."""

from pathlib import Path

import grpc
import pytest

from souverix.v1 import node_pb2
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until


async def resume(controller: Controller, token: str) -> tuple[list[str], str]:
    """Returns the nodes that a watch sends before its first bookmark, and the token of that bookmark."""
    stream = controller.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token=token))
    nodes = []
    while not (reply := await stream.read()).bookmark:
        nodes.append(reply.changed.id)
    stream.cancel()
    return nodes, reply.resume_token


async def test_a_token_works_at_a_lagging_standby_and_at_the_next_leader(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path)
    async with directory.serve("r1") as leader, directory.serve("r2", standby=True) as standby:
        await leader.create_node("n1")
        _, token = await resume(leader, "")
        assert standby.replica.state.next_offset < leader.replica.state.next_offset
        assert (await resume(standby, token))[0] == []
    async with directory.serve("r2") as successor:
        await successor.create_node("n2")
        assert (await resume(successor, token))[0] == ["n2"]


async def test_a_standby_rejects_a_token_from_another_history(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path)
    async with directory.serve("r1") as leader, directory.serve("r2", standby=True) as standby:
        _, token = await resume(leader, "")
        await leader.create_node("n1")
        await until(lambda: standby.replica.state.next_offset == leader.replica.state.next_offset)
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await resume(standby, token[:-8] + "0" * 8)
        assert failure.value.code() is grpc.StatusCode.OUT_OF_RANGE
