"""Only the controller's own signature on a higher fence makes it start a new incarnation."""

from unittest import mock

from controller.eventlog.errors import Fenced
from controller.nodelink.fences import build_fence_message
from controller.pki.signing import Ed25519Signer
from federation.events.chain import Signer
from souverix.agent.v1.nodelink_pb2 import LINK_END_BUSY, Fence
from tests.support.clock import Clock
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import until


async def get_challenge_fence(controller: Controller, reported: Fence | None = None) -> Fence:
    agent = ScriptedAgent(controller)
    await agent.send(hello=agent.hello(highest_fence=reported))
    response = await agent.receive()
    agent.call.cancel()
    assert response.HasField("challenge"), (reported, response)
    fence: Fence = response.fence
    return fence


def sign_higher_fence(signer: Signer, domain: str = ROOT, controller: str = CONTROLLER) -> Fence:
    fence = Fence(controller=controller, incarnation="1", fencing_token=1000)
    fence.signature = signer.sign(build_fence_message(domain, fence))
    return fence


async def test_replayed_modified_and_foreign_fences_have_no_effect(controller: Controller) -> None:
    earlier = await get_challenge_fence(controller)
    await controller.log.leases[-1].release()
    await until(lambda: controller.host.node_links.link_manager.is_serving)
    current, signer = await get_challenge_fence(controller), controller.replica.signer
    assert current.fencing_token > earlier.fencing_token
    changes = [
        Fence(fencing_token=1000),
        Fence(incarnation="1-2"),
        Fence(incarnation="invalid"),
        Fence(placement_epoch=9),
    ]

    for fence in (
        earlier,
        current,
        *(Fence.FromString(current.SerializeToString() + c.SerializeToString()) for c in changes),
        Fence(controller=CONTROLLER, incarnation="2"),
        sign_higher_fence(Ed25519Signer.generate()),
        sign_higher_fence(signer, domain="other"),
        sign_higher_fence(signer, controller="other"),
    ):
        assert await get_challenge_fence(controller, fence) == current


async def test_deposed_leader_does_not_mistake_its_successors_fence_for_a_rollback(
    controller: Controller, clock: Clock
) -> None:
    fence = sign_higher_fence(controller.replica.signer)

    with mock.patch.object(controller.replica.log, "put_record", side_effect=Fenced("deposed")):
        response = await ScriptedAgent(controller).handshake(highest_fence=fence)
        await clock.advance(seconds=1)

    assert response.goodbye.reason == LINK_END_BUSY
    assert controller.replica.incarnation == "1"
