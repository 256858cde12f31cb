"""The revisions of a policy in the API: history, status, validation, release digests and retained releases."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.revisions.decisions import RolloutId, draft_promotion
from controller.fleet.revisions.edits import EARLIER_REVISIONS
from controller.fleet.revisions.history import read_policy_history
from controller.sync.bundle.required_content import find_required_content, find_rollback_payloads
from federation.events.aspects import NODE_ASSIGNMENT
from federation.events.identifiers import Key
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    NAME,
    approve,
    control_rollout,
    create_artifact,
    edit_policy,
    get_policy,
    serve_with_rbac,
    start_rollout,
    write_unchecked,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

DIGEST = f"sha256:{'a' * 64}"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    """The zone's only node has never connected, so no staged revision becomes stable by itself."""
    async with serve_with_rbac(tmp_path) as controller:
        await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain="zone", node_id="n1"), **ADMIN)
        yield controller


async def revisions(controller: Controller) -> list[policy_pb2.PolicyRevision]:
    request = policy_pb2.ListPolicyRevisionsRequest(name=NAME)
    return list((await controller.stub.ListPolicyRevisions(request, **ALICE)).revisions)


async def promote(controller: Controller) -> str:
    revision = (await get_policy(controller)).latest_revision
    if draft := draft_promotion(controller.replica.state, RolloutId("zone", "r1", revision), 1):
        await write_unchecked(controller, *draft)
    return revision


def delete_artifact(controller: Controller, artifact: str) -> Any:
    request = artifact_pb2.DeleteArtifactRequest(name=f"domains/zone/artifacts/{artifact}")
    return controller.stub.DeleteArtifact(request, **ADMIN)


async def test_a_deleted_policy_keeps_its_history_and_undo_restores_it(controller: Controller) -> None:
    await start_rollout(controller, strategy=None)
    await controller.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=NAME), **ALICE)
    assert [revision.deleted for revision in await revisions(controller)] == [True, False]
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, ALICE, validate_only=True)
    restored = await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, ALICE)
    policy = await get_policy(controller)
    assert (dict(policy.spec.components), policy.stable_revision) == (app("2.0"), restored)
    assert len(await revisions(controller)) == 3


async def test_a_watch_shows_that_an_abort_degrades_the_policy(controller: Controller) -> None:
    await start_rollout(controller)
    watch = controller.stub.WatchPolicies(policy_pb2.WatchPoliciesRequest(domain="zone"), **ALICE)
    assert not (await watch.read()).changed.degraded_reason
    assert (await watch.read()).bookmark
    revision = await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_ABORT, ALICE, reason="it leaks")
    while (step := await watch.read()).bookmark:
        pass
    watch.cancel()
    assert step.changed.degraded_reason == f"revision {revision} was aborted by user:alice: it leaks"


async def test_the_history_shows_an_approver_that_a_promotion_skips_waves(controller: Controller) -> None:
    await start_rollout(controller)
    [first] = await revisions(controller)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PROMOTE, ALICE, revision=first.id)
    assert (await revisions(controller))[0].cause == f"promotion of {first.id}, skipping waves"


async def test_a_repeated_pause_replaces_only_the_same_users_pause(controller: Controller) -> None:
    await start_rollout(controller)
    for by, reason in ((ADMIN, "other"), (ALICE, "first"), (ALICE, "second")):
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE, by, reason=reason)
        await controller.clock.advance(seconds=1)
    stops = read_policy_history(controller.replica.state, "zone", "r1").revisions[0].decisions.stops
    assert {stop.reason for stop in stops} == {"other", "second"}


@pytest.mark.parametrize(("field", "value"), [("on_failure", "ignore"), ("soak_time", {"seconds": 10**11})])
async def test_an_invalid_strategy_is_rejected_and_changes_nothing(
    controller: Controller, field: str, value: Any
) -> None:
    await start_rollout(controller)
    before = await revisions(controller)
    error = await expect_rpc_error(edit_policy(controller, components=app("3"), strategy={field: value}))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert f"spec.strategy.{field}" in error.message
    assert await revisions(controller) == before


async def test_a_changed_release_pauses_the_revision_until_a_retry(controller: Controller) -> None:
    await start_rollout(controller)
    await create_artifact(controller, "zone", "late", "2.0", "a")
    [paused] = await revisions(controller)
    assert paused.state == policy_pb2.REVISION_STATE_PAUSED
    assert "rollout retry zone/r1" in paused.reason
    assert "has changed" in (await expect_rpc_error(approve(controller))).message
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY, ALICE)
    retried, _ = await revisions(controller)
    assert (retried.state, dict(retried.release_digests)) == (policy_pb2.REVISION_STATE_PROGRESSING, {"app": DIGEST})


async def test_a_release_is_kept_while_a_revision_is_retained_or_pinned(controller: Controller) -> None:
    state, assignment = controller.replica.state, Key("zone", "nodes/n1", NODE_ASSIGNMENT)
    await create_artifact(controller, "zone", "old", "2.0", "a")
    await start_rollout(controller)
    first = await promote(controller)
    await edit_policy(controller, components=app("3.0"))
    assert f"revision {first} of {NAME}" in (await expect_rpc_error(delete_artifact(controller, "old"))).message
    assert await find_rollback_payloads(state, "global") == {DIGEST: NAME}

    await write_unchecked(controller, assignment, NODE_ASSIGNMENT.message(pins={NAME: first}))
    for minor in range(EARLIER_REVISIONS + 1):
        await promote(controller)
        await edit_policy(controller, components=app(f"4.{minor}"))
    assert "nodes/n1 has version 2.0" in (await expect_rpc_error(delete_artifact(controller, "old"))).message
    assert await find_rollback_payloads(state, "global") == {DIGEST: "nodes/n1"}
    assert [content.release.digest for content in await find_required_content(state, "zone")] == [DIGEST]

    await write_unchecked(controller, assignment, NODE_ASSIGNMENT.message())
    assert await find_rollback_payloads(state, "global") == {}
    await delete_artifact(controller, "old")
