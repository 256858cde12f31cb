"""A rollout updates nodes wave by wave, within its budget, and stops when too many updates fail."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.features.rollouts.engine import Engine
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.fleet.assignment.record import read_assignment
from controller.fleet.assignment.states import StepPhase
from controller.fleet.revisions.edits import write_policy
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.controls import draft_user_stop
from controller.fleet.rollouts.runs import DomainRun
from controller.fleet.state_view import timestamp
from controller.sync.links import Links
from federation.events.aspects import EXISTENCE, NODE_ASSIGNMENT
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, audit_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.support.fakes.federation_fixture import ROOT
from tests.unit.controller.features.lifecycle.node_steps import create, submit
from tests.unit.controller.features.rollouts.rollout_steps import (
    ABORTED,
    CANARY,
    COMPLETED,
    FAILED,
    NAME,
    NO_TIME,
    PAUSED,
    RUNNING,
    TAIL,
    V2,
    add_nodes,
    assigned,
    control,
    crash,
    declare,
    edit,
    explained,
    fall_back,
    link,
    report,
    restrict,
    rollout,
    start,
    step_state,
    steps,
    until_shown,
    update,
    updating,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import refusal, root_served
from tools.lab.waiting import until

#: A node ID that a 1 % wave of the tests' policy includes.
IN_FIRST_PERCENT = "canary-7"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with root_served(tmp_path) as served:
        yield served


async def start_stable(controller: Controller) -> None:
    """Makes version 1.0, which the nodes already run, the stable revision."""
    await start(controller, target=app("1.0"))
    await until_shown(controller, COMPLETED)


async def add_domain(controller: Controller) -> None:
    await controller.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT}))


# The budget.


async def test_concurrent_updates_stay_within_the_budget(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start(controller, max_unavailable=2)
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1", "n2"]
    await update(controller, "n1", "n3", "n2")
    shown = await until_shown(controller, COMPLETED)
    assert (shown.waves[0].succeeded, shown.used, shown.complete) == (3, 0, True)
    assert shown.stable_revision == shown.revision


async def test_a_deleted_node_frees_its_slot(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1)
    await until(lambda: updating(controller) == ["n1"])
    await controller.write(Key(ROOT, "nodes/n1", EXISTENCE), facts_pb2.Existence(exists=False))
    await update(controller, "n2")


async def test_a_silent_node_keeps_its_slot(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1, max_failures=5, node_timeout=NO_TIME)
    await until(lambda: step_state(controller, "n1") is StepPhase.SILENT)
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1"]
    assert "budget is exhausted by nodes that are down" in (await rollout(controller)).reason
    await update(controller, "n1", "n2")


async def test_a_smaller_budget_applies_to_steps_that_replace_others(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start(controller)
    await until(lambda: len(updating(controller)) == 3)
    await edit(controller, app("3.0"), max_unavailable=1)
    await controller.clock.advance(seconds=10)
    assert not updating(controller, "3.0")
    await update(controller, "n2", "n3")
    await controller.clock.advance(seconds=10)
    assert updating(controller, "3.0") == ["n1"]


async def test_queued_draft_writes_nothing_after_an_authority_transfer(controller: Controller) -> None:
    replica, run = controller.replica, DomainRun(ROOT, ROOT, "policies/r1")
    await add_nodes(controller, "n1")
    with patch.object(Engine, "write", return_value=None):
        await start(controller)
        reconciler = RolloutReconciler(replica, Links(), controller.host.ledger_handover)
        draft = await reconciler.reconcile(run)
    assert callable(draft)
    with patch.object(replica.state.authority, "is_master_of_record", return_value=False):
        await replica.journal().submit(draft)
        assert run.key_in(ROOT).read(replica.state) is None
    await replica.journal().submit(draft)
    assert run.key_in(ROOT).read(replica.state) is not None


# Waves and the canary.


async def test_the_next_wave_opens_when_the_canary_has_soaked(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "canary")
    await start(controller, waves=[CANARY])
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["canary"]
    assert (await rollout(controller)).reason == "canary: waiting for the first node to update and soak"
    await update(controller, "canary")
    await until(lambda: len(updating(controller)) == 3)
    records = [item.write.body() for item in controller.replica.state.audits]
    progress = [each for each in records if each.action == "rollout.progressed"]
    assert [each.details["released_waves"] for each in progress] == ["1", "2"]
    assert progress[1].origin == audit_pb2.AUDIT_ORIGIN_ROLLOUT
    assert [(each.old_value, each.new_value) for each in progress[1].changes] == [("1", "2")]


@pytest.mark.parametrize("has_filter", [False, True])
@pytest.mark.parametrize("canary", ["offline", "overridden", "missing"])
async def test_an_inconclusive_first_wave_borrows_a_node_unless_it_has_a_filter(
    controller: Controller, canary: str, has_filter: bool
) -> None:
    await add_nodes(controller, "n1", "n2")
    if canary != "missing":
        await add_nodes(controller, IN_FIRST_PERCENT, is_live=canary != "offline")
    if canary == "overridden":
        await declare(controller, IN_FIRST_PERCENT, node_pb2.DesiredState(components=app("1.0")))
    wave = {"node_filter": f"id = {IN_FIRST_PERCENT}"} if has_filter else {"percent": 1}
    await start(controller, waves=[wave])
    await controller.clock.advance(seconds=10)
    if has_filter:
        assert updating(controller) == []
        assert "to proceed without this wave" in (await rollout(controller)).reason
        return
    assert updating(controller) == ["n1"]
    assert (await rollout(controller)).waves[0].updating == 1
    await update(controller, "n1", "n2")


async def test_a_revision_waits_until_a_canary_has_connected_and_reported(controller: Controller) -> None:
    await controller.clock.idle()
    await submit(controller, partial(create, node="n1"), partial(link, node="n1"))
    await start(controller)
    await controller.clock.advance(seconds=10)
    shown = await rollout(controller)
    assert (shown.stable_revision, shown.reason) == ("", "no node is available as a canary; 1 cannot be updated now")
    await submit(controller, partial(report, node="n1"))
    await update(controller, "n1")


async def test_an_edit_during_a_rollout_starts_again_with_the_canary(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start(controller, waves=[CANARY], max_unavailable=1)
    await update(controller, "canary")
    await until(lambda: "n1" in updating(controller))
    await edit(controller, app("3.0"), waves=[CANARY])
    await controller.clock.advance(seconds=10)
    assert (updating(controller), updating(controller, "3.0")) == (["n1"], ["canary"])
    await update(controller, "canary", "n1", "n2", version="3.0")


async def test_a_revision_that_changes_no_node_becomes_stable_without_a_step(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "n2", is_live=False)
    await start(controller, target=app("1.0"), waves=[CANARY])
    assert (await until_shown(controller, COMPLETED)).waves[1].unchanged == 2
    assert (updating(controller, "1.0"), steps(controller, "n1")) == (["n1", "n2"], [])


async def test_an_undo_can_skip_the_waves_but_not_the_budget(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start_stable(controller)
    await edit(controller, waves=[CANARY], max_unavailable=2)
    await update(controller, "canary", "n1", "n2")
    await control(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, skip_waves=True)
    await controller.clock.advance(seconds=10)
    assert updating(controller, "1.0") == ["canary", "n1"]


async def test_reconnecting_node_updates_directly_to_the_target(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "late", is_live=False)
    await start(controller, target=app("1.9"))
    await update(controller, "n1", version="1.9")
    await edit(controller)
    await update(controller, "n1")
    assert not (await until_shown(controller, TAIL)).complete
    told = await explained(controller)
    assert told.advice == advice_pb2.ADVICE_SAFE
    assert [(node.node, node.state) for node in told.nodes] == [("late", "deferred")]
    await submit(controller, partial(link, node="late"))
    await update(controller, "late")
    await until_shown(controller, COMPLETED)


async def test_node_runs_the_steps_of_two_policies_sequentially(controller: Controller) -> None:
    other = f"domains/{ROOT}/policies/values"
    await add_nodes(controller, "n1")
    await start(controller)
    await until(lambda: updating(controller))
    await start(controller, "values", app(configuration={"port": 80}))
    await controller.clock.advance(seconds=10)
    assert (await explained(controller, other)).nodes[0].reason == f"{NAME} is updating the node"
    await submit(controller, partial(report, node="n1", version="2.0"))
    await until(lambda: [each.source for each in steps(controller, "n1")] == [NAME, other])


async def test_steps_without_a_slot_come_first(controller: Controller) -> None:
    for policy, version in (("a", "2.0"), ("z", "1.0")):
        spec = policy_pb2.PolicySpec(components=app(version), priority=int(policy == "a"), strategy={})
        await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=policy, spec=spec))
        await until_shown(controller, COMPLETED, f"domains/{ROOT}/policies/{policy}")
    await add_nodes(controller, "n1")
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)
    assert len(read_assignment(controller.replica.state, ROOT, "nodes/n1").pins) == 2


# Failures, pauses and aborts.


async def test_a_failure_pauses_the_rollout_until_there_is_a_fix(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1)
    await fall_back(controller, "n1")
    shown = await until_shown(controller, PAUSED)
    assert shown.reason.startswith(f"1 node failed, and the limit is 0 (n1 in {ROOT})")
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1"]
    told = await explained(controller)
    assert (told.advice, told.nodes[0].node, told.nodes[0].state) == (advice_pb2.ADVICE_UNSAFE, "n1", "failed")
    await edit(controller, app("2.1"))
    await update(controller, "n1", "n2", version="2.1")
    await until_shown(controller, COMPLETED)


async def test_resume_accepts_the_failures_so_far_and_only_retry_repeats_them(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1)
    for node in ("n1", "n2"):
        await fall_back(controller, node)
        await until_shown(controller, PAUSED)
        await control(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await controller.clock.advance(seconds=10)
    shown = await rollout(controller)
    assert (shown.state, shown.waves[0].failed, shown.stable_revision) == (RUNNING, 2, "")
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RETRY)
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)


async def test_failures_still_count_when_their_wave_is_removed(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1")
    await start(controller, waves=[CANARY, {"node_filter": "id = n1"}])
    await update(controller, "canary")
    await fall_back(controller, "n1")
    await edit(controller)
    await controller.clock.advance(seconds=10)
    assert (await rollout(controller)).waves[0].failed == 1


async def test_a_canary_that_dies_after_its_soak_time_stops_the_others(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start(controller, waves=[CANARY], max_unavailable=1)
    await update(controller, "canary")
    await until(lambda: "n1" in updating(controller))
    await crash(controller, "canary")
    await until_shown(controller, PAUSED)
    await update(controller, "n1", "canary")
    await controller.clock.advance(seconds=10)
    assert not steps(controller, "n2")


async def test_canary_failure_in_the_tail_state_pauses_the_rollout_for_offline_nodes(controller: Controller) -> None:
    await add_nodes(controller, "canary")
    await add_nodes(controller, "away", is_live=False)
    await start(controller, waves=[CANARY])
    await update(controller, "canary")
    await until_shown(controller, rollout_pb2.ROLLOUT_STATE_TAIL)
    await crash(controller, "canary")
    await until_shown(controller, PAUSED)


async def test_a_node_that_is_down_gets_the_fix_before_its_wave(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1")
    strategy: Any = {"waves": [CANARY], "max_unavailable": 1, "condition": "health = OK"}
    await start(controller, **strategy)
    await update(controller, "canary")
    await crash(controller, "n1")
    await edit(controller, app("2.1"), **strategy)
    await update(controller, "n1", "canary", version="2.1")


async def test_a_stuck_node_is_still_reported_when_the_policy_stops_selecting_it(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller)
    await crash(controller, "n1")
    await until_shown(controller, PAUSED)
    await controller.stub.UpdatePolicy(
        policy_pb2.UpdatePolicyRequest(
            policy={"name": NAME, "spec": {"tags": ["other"]}}, update_mask={"paths": ["spec.tags"]}
        )
    )
    await controller.clock.advance(seconds=10)
    assert (await rollout(controller)).used == 1
    assert [each.node for each in (await explained(controller)).nodes] == ["n1"]


async def test_a_node_is_stuck_only_after_its_update_has_ended(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start(controller)
    await until(lambda: updating(controller))
    verifying = partial(report, update=node_pb2.UPDATE_STATE_VERIFYING)
    await submit(controller, partial(verifying, node="n1", version="2.0", health=FAILED))
    await controller.clock.advance(seconds=10)
    assert step_state(controller, "n1") is StepPhase.UPDATING
    await crash(controller, "n1")
    await update(controller, "n1")


async def test_an_automatic_abort_rolls_back_and_only_slot_holders_ignore_a_freeze(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_stable(controller)
    await edit(controller, on_failure="abort", condition="version = 1.0")
    await update(controller, "n1")
    await restrict(controller, freezes=[{"end_time": timestamp(2**41), "reason": "elections"}])
    await submit(controller, partial(report, node="n2", version="2.0", health=FAILED))
    await update(controller, "n2", version="1.0")
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1"]
    await restrict(controller)
    await update(controller, "n1", version="1.0")
    await controller.clock.advance(seconds=10)
    shown = await rollout(controller)
    assert (shown.state, shown.complete, shown.waves[0].succeeded) == (ABORTED, False, 2)
    assert shown.target_revision == shown.stable_revision != shown.revision


async def test_status_explains_a_failure_after_its_rollback(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_stable(controller)
    await edit(controller, on_failure="abort")
    await until(lambda: updating(controller))
    await controller.clock.advance(seconds=1)
    await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
    await update(controller, "n1", version="1.0")
    await controller.clock.advance(seconds=10)
    status = await explained(controller)
    assert status.advice == advice_pb2.ADVICE_UNSAFE
    assert status.warnings == ["n1 failed: the node is not healthy"]

    await edit(controller, app("3.0"))
    await control(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    await controller.clock.advance(seconds=10)
    assert not (await explained(controller)).warnings


async def test_a_pruned_aborted_revision_rolls_back_during_a_pause(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_stable(controller)
    await edit(controller)
    await until(lambda: updating(controller))

    def abort_prune_and_pause(proposal: Proposal) -> None:
        def stop(action: rollout_pb2.RolloutAction) -> str:
            latest = read_policy_history(proposal, ROOT, "r1").revisions[0]
            request = rollout_pb2.ControlRolloutRequest(action=action)
            draft = draft_user_stop(proposal, latest.rollout, request, "user:test", proposal.wall_ms)
            assert draft is not None
            proposal.write(*draft[0], draft[1], principal="user:test")
            return latest.id

        aborted = stop(rollout_pb2.ROLLOUT_ACTION_ABORT)
        for version in ("3.0", "4.0"):
            spec = policy_pb2.PolicySpec(components=app(version), strategy={})
            write_policy(proposal, ROOT, "r1", spec, principal="user:test")
        stop(rollout_pb2.ROLLOUT_ACTION_PAUSE)
        assert read_policy_history(proposal, ROOT, "r1").find(aborted) is None

    with patch("controller.fleet.revisions.edits.MAX_REVISIONS", 1):
        await submit(controller, abort_prune_and_pause)
    await controller.clock.advance(seconds=10)
    assert updating(controller, "1.0") == ["n1"]


async def test_a_user_pauses_and_resumes(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1)
    await until(lambda: updating(controller))
    await control(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
    await update(controller, "n1")
    await controller.clock.advance(seconds=10)
    assert updating(controller) == ["n1"]
    await control(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await update(controller, "n2")


# Changes of the fleet.


async def test_override_during_an_update_frees_the_slot_and_is_reported(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1)
    await until(lambda: updating(controller))
    await declare(controller, "n1", node_pb2.DesiredState(components=app("3.0")))
    await submit(controller, partial(report, node="n1", version="3.0"))
    await update(controller, "n2")
    assert (await until_shown(controller, COMPLETED)).waves[0].overridden == 1
    assert (await explained(controller)).nodes[0].reason == "overridden by the node's override"


async def test_enforced_policy_overrides_the_rollout_and_is_reported(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    spec = policy_pb2.PolicySpec(components=app("1.0"), enforced=True)
    await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="held", spec=spec))
    await start(controller)
    assert (await until_shown(controller, COMPLETED)).waves[0].overridden == 1
    assert (await explained(controller)).nodes[0].reason == f"overridden by domains/{ROOT}/policies/held"
    assert not updating(controller)


async def test_a_step_in_an_unknown_state_counts_as_silent(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start(controller, max_unavailable=1, max_failures=5)
    await until(lambda: updating(controller))
    record = NODE_ASSIGNMENT.message()
    record.CopyFrom(read_assignment(controller.replica.state, ROOT, "nodes/n1"))
    record.steps[0].state = 99  # type: ignore[assignment]
    await controller.write(Key(ROOT, "nodes/n1", NODE_ASSIGNMENT), record)
    await controller.clock.advance(seconds=10)
    assert (await explained(controller)).nodes[0].state == "silent"
    assert updating(controller) == ["n1"]
    await update(controller, "n1", "n2")


async def test_a_large_configuration_can_be_edited_and_undone(controller: Controller) -> None:
    first, second = (app("1.0", {"text": letter * 40_000}) for letter in "ab")
    await add_nodes(controller, "n1")
    await start(controller, target=first)
    revision = (await rollout(controller)).revision
    await edit(controller, second)
    await until(lambda: assigned(controller, "n1").components == second)
    await control(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, revision=revision)
    await until(lambda: assigned(controller, "n1").components == first)


async def test_a_node_is_not_moved_during_its_update(controller: Controller) -> None:
    await add_domain(controller)
    await add_nodes(controller, "n1")
    await start(controller)
    await until(lambda: updating(controller))
    move = node_pb2.MoveNodeRequest(name="nodes/n1", domain="shop")
    code, _, message = await refusal(controller.stub.MoveNode(move))
    assert (code, NAME in message) == (grpc.StatusCode.FAILED_PRECONDITION, True)
    await update(controller, "n1")
    await controller.stub.MoveNode(move)
    assert (await until_shown(controller, COMPLETED)).waves[0].succeeded == 1


async def test_a_finished_rollout_is_inert_until_a_node_falls_behind(controller: Controller) -> None:
    await add_domain(controller)
    await add_nodes(controller, "n1")
    await start(controller)
    await update(controller, "n1")
    finished = await until_shown(controller, COMPLETED)
    await controller.clock.advance(seconds=10)
    with patch.object(RolloutReconciler, "reconcile") as reconcile:
        await submit(controller, partial(report, node="n1", version="2.0", health=FAILED))
        await submit(controller, partial(link, node="n1", is_live=False))
        await controller.clock.advance(seconds=70)
    assert (reconcile.call_args_list, await rollout(controller)) == ([], finished)
    await add_nodes(controller, "unpinned")
    await update(controller, "unpinned")


async def test_an_unstaged_policy_has_no_record_and_is_complete(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    spec = policy_pb2.PolicySpec(components=V2)
    await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="r1", spec=spec))
    await controller.clock.advance(seconds=10)
    assert (await rollout(controller)).complete
    assert not list(controller.replica.state.iter_subjects(ROOT, "runs"))


@pytest.mark.parametrize(
    ("strategy", "field"),
    [
        ({"on_failure": "ignore"}, "on_failure"),
        ({"waves": [{"percent": 101}]}, "waves[0].percent"),
        ({"waves": [{"percent": 0}]}, "waves[0].percent"),
        ({"waves": [{"percent": 25}, {"percent": 25}]}, "waves[1]"),
        ({"waves": [{"name": "canary"}, {"node_filter": "tags:lab"}]}, "waves[1]"),
        ({"waves": [{"name": "a", "percent": 5}, {"name": "a"}]}, "waves[1].name"),
        ({"component_order": ["app", "app"]}, "component_order"),
        ({"max_unavailable": 0}, "max_unavailable"),
        ({"waves": [{"node_filter": "colour = red"}]}, "waves[0].node_filter"),
        ({"condition": "battery >"}, "condition"),
    ],
)
async def test_an_invalid_strategy_is_rejected(controller: Controller, strategy: Any, field: str) -> None:
    code, info, _ = await refusal(start(controller, **strategy))
    assert (code, info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, f"spec.strategy.{field}")


async def test_new_leader_finds_active_steps_without_reading_every_stale_row(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start(controller, max_unavailable=1)
    await controller.clock.advance(seconds=10)
    nodes = controller.replica.nodes

    with (
        patch.object(nodes, "refresh_slice", return_value=False),
        patch.object(RolloutReconciler, "_reconcile_run", return_value=None),
        patch.object(RolloutReconciler, "_reconcile_node", return_value=None) as reconcile_node,
    ):
        nodes.columns.mark_stale(nodes.columns.column("present"))
        await controller.log.leases[-1].release()
        await controller.clock.advance(seconds=30)

    assert {call.args[0] for call in reconcile_node.call_args_list} == {"nodes/n1"}
