"""The content of a rollout comes ahead of its use, and stays as long as an undo needs it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features.rollouts.content import MAX_DOWNLOADS, ContentAhead
from controller.fleet.facts import timestamp
from controller.nodelink.session_states import SessionState
from controller.sync.bundle.needed import needed_in, payloads_for_undo
from controller.sync.bundle.payloads import payloads_in
from federation.events.aspects import NODE_SPEC
from federation.writes.proposal import Proposal
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, rollout_pb2, supply_chain_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    NAME,
    V2,
    add_nodes,
    control,
    report,
    start,
    until_shown,
    update,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import root_served

OLD, NEW = (f"sha256:{number:064x}" for number in (1, 2))

#: No update fits into it.
CLOSED = node_pb2.Constraints(maintenance_window="03:00-03:01")


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        for version, digest in (("1.0", OLD), ("2.0", NEW)):
            kind = supply_chain_pb2.ARTIFACT_KIND_PACKAGE
            spec = artifact_pb2.ArtifactSpec(
                kind=kind, component="gateway", version=version, digest=digest
            )
            request = artifact_pb2.CreateArtifactRequest(
                domain=ROOT, artifact_id=f"v{version[0]}", spec=spec
            )
            await served.stub.CreateArtifact(request)
        yield served


async def add_gateways(controller: Controller, *nodes: str) -> None:
    def declare(proposal: Proposal, node: str) -> None:
        spec = node_pb2.NodeSpec(component_type="gateway")
        proposal.write(ROOT, f"nodes/{node}", NODE_SPEC, spec, principal="user:test")

    await add_nodes(controller, *nodes)
    await submit(controller, *(partial(declare, node=node) for node in nodes))


async def restrict(controller: Controller, **spec: Any) -> None:
    domain = domain_pb2.Domain(name=f"domains/{ROOT}", spec=domain_pb2.DomainSpec(**spec))
    request = domain_pb2.UpdateDomainRequest(domain=domain)
    request.update_mask.paths.extend(["spec.constraints", "spec.freezes"])
    await controller.stub.UpdateDomain(request)


class Surroundings:
    """Stands in for the links, the drift corrector and the payloads of a controller."""

    def __init__(self, controller: Controller, *nodes: str) -> None:
        self.links = {node: _Link() for node in nodes}
        self.drift_corrector = self
        self.withheld: dict[str, bytes] = {}
        self.downloads = 0
        self.fetched: list[str] = []
        self.ahead = ContentAhead(controller.replica, self, self)  # type: ignore[arg-type]

    async def fetch(self, digest: str) -> None:
        self.fetched.append(digest)

    async def told(self) -> set[str]:
        """Returns the nodes that are told of content after one more pass."""
        await self.ahead.fetch_due()
        await self.ahead.look_ahead()
        return {node for node, link in self.links.items() if link.upcoming}


class _Link:
    state, upcoming = SessionState.LIVE, b""

    def __init__(self) -> None:
        self.session = self

    def send(self, frame: object) -> None:
        pass


async def test_waiting_nodes_are_told_a_few_at_a_time_and_not_in_a_freeze_or_after_an_abort(
    controller: Controller,
) -> None:
    await add_gateways(controller, "n1", "n2")
    await restrict(controller, constraints=CLOSED)
    around = Surroundings(controller, "n1", "n2")
    with controller.replica.changes.listen(around.ahead.note):
        await start(controller, target=V2)
        await until_shown(controller, rollout_pb2.ROLLOUT_STATE_RUNNING)
        await controller.replica.nodes.caught_up()
        assert await around.told() == set()
        around.downloads = MAX_DOWNLOADS
        assert (await around.told(), around.fetched) == (set(), [NEW])
        around.downloads -= 1
        assert len(await around.told()) == 1
        assert await around.told() == {"n1", "n2"}

        freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
        await restrict(controller, constraints=CLOSED, freezes=[freeze])
        assert await around.told() == set()
        await restrict(controller, constraints=CLOSED)
        assert await around.told()
        await control(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
        assert (await around.told(), around.fetched) == (set(), [NEW])


async def test_nothing_is_fetched_before_the_approval(controller: Controller) -> None:
    await add_gateways(controller, "n1")
    await start(controller, target=V2, needs_approval=True)
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_WAITING)
    around = Surroundings(controller, "n1")
    await around.told()
    assert (await around.told(), around.fetched) == (set(), [])


async def test_an_undo_brings_ahead_what_each_node_had(controller: Controller) -> None:
    await add_gateways(controller, "n1")
    await start(controller, target=V2)
    await update(controller, "n1")
    await restrict(controller, constraints=CLOSED)
    await start(controller, "back", undoes=NAME)
    await until_shown(
        controller, rollout_pb2.ROLLOUT_STATE_RUNNING, f"domains/{ROOT}/rollouts/back"
    )
    await controller.replica.nodes.caught_up()
    around = Surroundings(controller, "n1")
    await around.told()
    assert (await around.told(), around.fetched) == ({"n1"}, [OLD])


async def test_the_way_back_is_kept_until_its_rollout_is_deleted(controller: Controller) -> None:
    async def refusal(artifact: str) -> str:
        request = artifact_pb2.DeleteArtifactRequest(name=f"domains/{ROOT}/artifacts/{artifact}")
        try:
            await controller.stub.DeleteArtifact(request)
        except grpc.aio.AioRpcError as error:
            return error.details() or ""
        return ""

    state = controller.replica.state
    await add_gateways(controller, "n1")
    await restrict(controller, constraints=CLOSED)
    await start(controller, target=V2)
    assert payloads_in(await needed_in(state, ROOT)) == {OLD, NEW}
    await restrict(controller)
    await update(controller, "n1")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_COMPLETED)
    assert f"nodes/n1 back to version 1.0, until you delete {NAME}" in await refusal("v1")
    assert payloads_in(await needed_in(state, ROOT)) == {OLD, NEW}
    assert await payloads_for_undo(state, ROOT) == {OLD: NAME}

    await controller.stub.DeleteRollout(rollout_pb2.DeleteRolloutRequest(name=NAME))
    assert await payloads_for_undo(state, ROOT) == {}
    assert await refusal("v1") == ""
    await submit(controller, partial(report, node="n1", version="0.9"))
    assert "nodes/n1 is to run version 2.0" in await refusal("v2")
