import asyncio

import pytest

from controller.readmodel.changes import Changes
from controller.replica.read_your_writes import WriteArrivalWaiter
from federation.state.state import FederationState
from souverix.v1 import node_pb2, policy_pb2, receipt_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller
from tools.lab.waiting import DEADLINE_S

CREATE = "/souverix.v1.PolicyService/CreatePolicy"
BATCH = "/souverix.v1.NodeService/BatchCreateNodes"


class LaggingRoot:
    """A root replica that has not yet received its region's writes."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.region = child_controller(self.root, "region-a-control", "region-a")
        self.state: FederationState = self.root.replayed()
        self.changes = Changes()
        self.arrivals = WriteArrivalWaiter(self.state, self.changes)

    def receive(self) -> None:
        """Receives the region's writes."""
        self.root.receive_from(self.region)
        for commit in self.root.commits[self.state.next_offset :]:
            self.changes.publish(self.state.apply(commit.offset, commit))


@pytest.fixture
def lagging_root() -> LaggingRoot:
    return LaggingRoot()


def receipt_of(writer: MemoryController, sequence: int) -> receipt_pb2.WriteReceipt:
    return receipt_pb2.WriteReceipt(
        domain="region-a",
        controller=writer.name,
        incarnation="1",
        positions=[receipt_pb2.WritePosition(domain="region-a", lane="LANE_CONTROL", sequence=sequence)],
    )


async def test_response_waits_until_its_events_are_applied_locally(lagging_root: LaggingRoot) -> None:
    write = lagging_root.region.write_policy("region-a", "v1")
    response = policy_pb2.CreatePolicyResponse(
        receipt=receipt_of(lagging_root.region, write.sequence)
    ).SerializeToString()
    wait_for_write = asyncio.create_task(lagging_root.arrivals.wait_for_write(CREATE, response, DEADLINE_S))
    await asyncio.sleep(0)
    assert not wait_for_write.done()

    lagging_root.receive()

    assert await wait_for_write == response


async def test_delayed_events_are_reported_as_in_transit(lagging_root: LaggingRoot) -> None:
    write = lagging_root.region.write_policy("region-a", "v1")
    response = node_pb2.BatchCreateNodesResponse()
    for number in (write.sequence, write.sequence + 1):
        response.results.add(receipt=receipt_of(lagging_root.region, number))

    encoded = await lagging_root.arrivals.wait_for_write(BATCH, response.SerializeToString(), 0.0)

    results = node_pb2.BatchCreateNodesResponse.FromString(encoded).results
    assert [result.receipt.arrival_pending for result in results] == [True, True]


async def test_a_write_that_changed_nothing_is_not_awaited(lagging_root: LaggingRoot) -> None:
    response = policy_pb2.CreatePolicyResponse(
        receipt=receipt_pb2.WriteReceipt(domain=ROOT, controller="region-a-control")
    ).SerializeToString()
    assert await lagging_root.arrivals.wait_for_write(CREATE, response, None) == response
