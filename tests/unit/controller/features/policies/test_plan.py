"""A plan shows the waves of a policy edit, what would stop its rollout, and what may go wrong on the nodes."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.features.policies import effects
from federation.events.aspects import ACTUAL_STATE
from souverix.cli.commands.fleet.policy_plan import format_plan
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import APP, app, running_app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import draft_node, submit
from tests.unit.controller.features.rollouts.rollout_steps import add_nodes
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root

V2 = app("2.0")
DOWNGRADE = "app will be downgraded from 3.0 to 2.0"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """A controller whose policy `p` declares version 1.0. Only version 2.0 has an artifact."""
    async with serve_root(tmp_path) as controller:
        request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="p", spec={"components": app("1.0")})
        await controller.stub.CreatePolicy(request)
        await publish(controller, "2.0")
        yield controller


async def publish(controller: Controller, version: str, irreversible_reason: str = "") -> None:
    spec = artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_PACKAGE",
        component=APP,
        version=version,
        digest=sha256_digest(version.encode()),
        irreversible_reason=irreversible_reason,
    )
    await controller.stub.CreateArtifact(
        artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id=f"app-{version[0]}", spec=spec)
    )


async def add(controller: Controller, node: str, version: str = "1.0", **fields: Any) -> None:
    """Adds a node that runs `app`, and a `modem` that no policy declares."""
    state = node_pb2.ActualState(components=running_app(version, **fields))
    state.components.add(name="modem", version="1.1", config_hash="a" * 64)
    await add_nodes(controller, node)
    await submit(
        controller,
        lambda proposal: proposal.write(ROOT, f"nodes/{node}", ACTUAL_STATE, state, principal=f"node:{node}"),
    )


async def preview(controller: Controller, components: Any = V2, **strategy: Any) -> Any:
    spec = {"components": components, "strategy": strategy}
    return await controller.stub.PreviewPolicy(
        policy_pb2.PreviewPolicyRequest(name=f"domains/{ROOT}/policies/p", spec=spec)
    )


async def warnings(controller: Controller, components: Any = V2) -> set[str]:
    return set((await preview(controller, components)).warnings)


def waves_in(reply: Any) -> list[tuple[int, int]]:
    return [(wave.ready, wave.deferred) for wave in reply.plan.waves]


async def test_waves_count_only_the_nodes_that_would_change(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3", "n4")
    await add_nodes(controller, "away", is_live=False)
    await add(controller, "ahead", "2.0")
    reply = await preview(controller, waves=[{"node_filter": "id = n1"}], max_unavailable=2, soak_time={"seconds": 10})
    assert (waves_in(reply), reply.blockers) == ([(1, 0), (3, 1)], [])
    assert [(domain.name, domain.ready, domain.deferred) for domain in reply.plan.domains] == [(ROOT, 4, 1)]
    assert not reply.plan.HasField("estimated_duration")


async def test_nodes_without_an_earlier_update_are_assumed_to_take_as_long_as_the_others(
    controller: Controller,
) -> None:
    await add_nodes(controller, "n1", "n2", "n3", "n4")
    times = {"start_time": {"seconds": 1000}, "update_time": {"seconds": 1040}}
    await add(controller, "timed", updates=[{"version": "1.0", "state": "UPDATE_STATE_SUCCEEDED", **times}])
    reply = await preview(controller, waves=[{"node_filter": "id = n1"}], max_unavailable=2, soak_time={"seconds": 10})
    assert reply.plan.estimated_duration.seconds == 3 * (40 + 10)


async def test_a_plan_includes_nodes_that_were_just_created(controller: Controller) -> None:
    await submit(controller, *(partial(draft_node, node=f"n{number}") for number in range(100)))
    assert waves_in(await preview(controller)) == [(0, 100)]


async def test_only_a_first_wave_without_a_filter_borrows_a_canary(controller: Controller) -> None:
    await add_nodes(controller, "away", is_live=False)
    waves = [{"node_filter": "id = away"}]
    (blocker,) = (await preview(controller, waves=waves)).blockers
    assert "wait for a canary" in blocker
    await add_nodes(controller, "n1", "n2")
    reply = await preview(controller, waves=waves)
    assert waves_in(reply) == [(0, 1), (2, 0)]
    assert "matches no connected node" in reply.blockers[0]
    assert waves_in(await preview(controller, waves=[{"percent": 1}])) == [(1, 0), (1, 1)]


async def test_unreachable_threshold_is_a_blocker(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    (blocker,) = (await preview(controller, waves=[{"percent": 100, "min_succeeded": 3}])).blockers
    assert "2 of 3 nodes" in blocker


async def test_a_mistyped_version_or_component_is_reported(controller: Controller) -> None:
    await add(controller, "n1")
    assert not await warnings(controller)
    (warning,) = await warnings(controller, app("2.0.1"))
    assert "no artifact is registered for app 2.0.1" in warning
    assert warning.endswith("artifacts exist for 2.0")
    assert await warnings(controller, {"radio": {"target_version": "1"}}) == {
        "node n1: radio is not installed, and no updater is declared for it"
    }


async def test_downgrades_and_missing_rollback_targets_are_listed(controller: Controller) -> None:
    await add(controller, "ahead", "3.0")
    await add(controller, "unpinned")
    await add(controller, "pinned", verification={"pinned": True})
    assert await warnings(controller) == {
        f"node ahead: {DOWNGRADE}",
        "node pinned: cannot roll back to app 1.0: it has no artifact, and the node has pinned signers",
    }
    undeclared = "3 nodes, such as ahead: cannot roll back to modem 1.1: no policy or override declares that version"
    assert undeclared in await warnings(controller, {"modem": {"target_version": "2"}})


async def test_ambiguous_version_order_is_not_called_a_downgrade(controller: Controller) -> None:
    await add(controller, "n1", "1.0-r9")
    text = "\n".join(await warnings(controller, app("1.0-r10")))
    assert "cannot tell whether app 1.0-r10 is newer than 1.0-r9" in text
    assert "downgraded" not in text


@pytest.mark.parametrize(
    ("running", "declared", "is_blocked"),
    [
        ("beef", "face", True),
        ("dead", "face", True),
        ("dead", "beef", False),
        ("beef", "dead", False),
        ("face", "dead", False),
    ],
)
async def test_irreversible_release_orders_git_hashes_by_their_artifacts(
    controller: Controller, running: str, declared: str, is_blocked: bool
) -> None:
    for version in ("face", "cafe", "beef", "dead"):
        await publish(controller, version, "it migrates" if version == "beef" else "")
    await add(controller, "n1", running)
    text = "\n".join(await warnings(controller, app(declared)))
    assert ("app will not be updated" in text) is is_blocked


async def test_irreversible_release_is_reported_before_upgrade_and_downgrade(controller: Controller) -> None:
    error = await expect_rpc_error(publish(controller, "3.0", " "))
    assert error.info.metadata["field"] == "spec.irreversible_reason"
    await publish(controller, "3.0", "it migrates")
    await add(controller, "n1")
    await add(controller, "migrated", "3.0")
    assert await warnings(controller, app("3.0")) == {"node n1: cannot roll back from app 3.0: it migrates"}
    reply = await preview(controller)
    (warning,) = reply.warnings
    assert warning.startswith("node migrated: app will not be updated")
    assert waves_in(reply) == [(1, 0)]


async def test_removed_values_are_listed_by_key(controller: Controller) -> None:
    await add(controller, "n1", configuration={"tls": {"key": "secret", "port": 1}})
    components = app("1.0", {"tls": {"port": 2}}) | {"modem": node_pb2.ComponentSpec(configuration={"apn": "x"})}
    app_warning, modem_warning = sorted(await warnings(controller, components))
    assert app_warning.startswith("node n1: app will not be updated: the first declared configuration of app would")
    assert modem_warning.startswith("node n1: modem will not be updated: the existing configuration of modem is too")

    spec = {"components": components, "configuration_mode": "CONFIGURATION_MODE_REPLACE", "strategy": {}}
    request = policy_pb2.PreviewPolicyRequest(name=f"domains/{ROOT}/policies/p", spec=spec)
    assert set((await controller.stub.PreviewPolicy(request)).warnings) == {
        "node n1: configuration keys of app will be removed: tls.key",
        "node n1: the existing unmanaged configuration of modem will be replaced entirely",
    }


async def test_one_node_represents_all_equivalent_nodes(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "MAX_SAMPLES", 2)
    await add_nodes(controller, "n1", "n2", "n3")
    for node in ("y", "z"):
        await add(controller, node, "3.0")
    reply = await preview(controller)
    assert (waves_in(reply), reply.warnings) == ([(5, 0)], [f"2 nodes, such as y: {DOWNGRADE}"])


async def test_a_partial_plan_finds_a_rare_downgrade_and_counts_all_nodes(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "MAX_SAMPLES", 2)
    for number in range(6):
        await add(controller, f"n{number}", configuration={"site": number // 2})
    await add(controller, "ahead", "3.0")
    reply = await preview(controller)
    assert reply.warnings == [f"at least node ahead: {DOWNGRADE}"]
    assert (waves_in(reply), reply.examined_node_count) == ([(7, 0)], 3)
    assert next(format_plan(reply)).startswith("plan: updates at most 7 nodes")


async def test_component_is_a_blocker_only_if_no_node_has_it(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    modem = {"modem": {"target_version": "1.1"}}
    (blocker,) = (await preview(controller, modem)).blockers
    assert blocker.endswith("installed components: app")
    await add(controller, "n2")
    assert not (await preview(controller, modem)).blockers


async def test_status_warns_of_a_component_only_if_no_node_has_it(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    spec = {"components": {"modem": {"target_version": "1.1"}}, "strategy": {}}
    await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="modem", spec=spec))
    request = rollout_pb2.ExplainRolloutRequest(name=f"domains/{ROOT}/policies/modem")
    (warning,) = (await controller.stub.ExplainRollout(request)).warnings
    assert "component modem" in warning
    await add(controller, "n2")
    assert not (await controller.stub.ExplainRollout(request)).warnings
