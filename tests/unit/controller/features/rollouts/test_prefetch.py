"""Releases are prefetched ahead of their wave and window."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.prefetch import MAX_DOWNLOADS, ReleasePrefetcher
from controller.fleet.state_view import timestamp
from controller.nodelink.session_states import SessionState
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, rollout_pb2, supply_chain_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.rollouts.rollout_steps import (
    COMPLETED,
    RUNNING,
    add_nodes,
    control_rollout,
    edit_policy,
    report_update_success,
    set_constraints,
    start_rollout,
    wait_for_rollout_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root

OLD, NEW = (f"sha256:{number:064x}" for number in (1, 2))

#: No update fits into it.
CLOSED = node_pb2.Constraints(maintenance_window="03:00-03:01")


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        for version, digest in (("1.0", OLD), ("2.0", NEW)):
            kind = supply_chain_pb2.ARTIFACT_KIND_PACKAGE
            spec = artifact_pb2.ArtifactSpec(kind=kind, component="app", version=version, digest=digest)
            request = artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id=f"v{version[0]}", spec=spec)
            await controller.stub.CreateArtifact(request)
        yield controller


class Surroundings:
    """Stands in for the links, the drift corrector and the payloads of a controller."""

    def __init__(self, controller: Controller, *nodes: str) -> None:
        self.links = {node: _Link() for node in nodes}
        self.desired_state_sender = self
        self.withheld: dict[str, bytes] = {}
        self.downloads = 0
        self.fetched: list[str] = []
        self.ahead = ReleasePrefetcher(controller.replica, self, self)

    async def fetch(self, digest: str) -> None:
        self.fetched.append(digest)

    async def notified_nodes(self) -> set[str]:
        """Runs another pass, and returns the nodes that are asked to prefetch content."""
        await self.ahead.fetch_due()
        await self.ahead.run_pass()
        return {node for node, link in self.links.items() if link.upcoming}


class _Link:
    state, upcoming = SessionState.LIVE, b""

    def __init__(self) -> None:
        self.session = self

    def send(self, frame: object) -> None:
        pass


async def test_nodes_prefetch_in_small_batches_except_during_a_freeze_or_after_an_abort(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await set_constraints(controller, constraints=CLOSED)
    around = Surroundings(controller, "n1", "n2")
    with controller.replica.changes.listen(around.ahead.on_commit):
        await start_rollout(controller)
        await wait_for_rollout_state(controller, RUNNING)
        await controller.replica.nodes.catch_up()
        assert await around.notified_nodes() == set()
        around.downloads = MAX_DOWNLOADS
        assert (await around.notified_nodes(), around.fetched) == (set(), [NEW])
        around.downloads -= 1
        assert len(await around.notified_nodes()) == 1
        assert await around.notified_nodes() == {"n1", "n2"}

        freeze = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections")
        await set_constraints(controller, constraints=CLOSED, freezes=[freeze])
        assert await around.notified_nodes() == set()
        await set_constraints(controller, constraints=CLOSED)
        assert await around.notified_nodes()
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
        assert (await around.notified_nodes(), around.fetched) == (set(), [NEW])


async def test_nothing_is_fetched_before_the_approval(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller, needs_approval=True)
    await wait_for_rollout_state(controller, rollout_pb2.ROLLOUT_STATE_WAITING)
    around = Surroundings(controller, "n1")
    await around.notified_nodes()
    assert (await around.notified_nodes(), around.fetched) == (set(), [])


async def test_a_rollback_prefetches_the_stable_release(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, target=app("1.0"))
    await wait_for_rollout_state(controller, COMPLETED)
    await edit_policy(controller)
    await report_update_success(controller, "n1")
    await set_constraints(controller, constraints=CLOSED)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    await controller.clock.advance(seconds=10)
    around = Surroundings(controller, "n1")
    await around.notified_nodes()
    assert (await around.notified_nodes(), around.fetched) == ({"n1"}, [OLD])


async def test_a_paused_rollout_is_not_evaluated_until_it_is_resumed(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    around = Surroundings(controller, "n2")
    with controller.replica.changes.listen(around.ahead.on_commit):
        await start_rollout(controller, max_unavailable=1)
        await wait_for_rollout_state(controller, RUNNING)
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
        await controller.clock.advance(seconds=10)
        for _ in range(2):
            await around.notified_nodes()
        with patch.object(RolloutNodes, "select", side_effect=AssertionError):
            assert (await around.notified_nodes(), around.fetched) == (set(), [NEW])
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
        assert await around.notified_nodes() == {"n2"}
