"""A rollout updates nodes wave by wave, within its budget, and stops when too many updates fail."""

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
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.controls import draft_user_stop
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import timestamp
from controller.sync.links import Links
from federation.events.aspects import EXISTENCE, NODE_ASSIGNMENT
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import advice_pb2, audit_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.lifecycle.node_steps import draft_node, submit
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
    control_rollout,
    edit_policy,
    explain_rollout,
    get_assigned_spec,
    get_rollout,
    list_steps,
    nodes_assigned_version,
    report_crash,
    report_rollback,
    report_update_success,
    set_constraints,
    set_node_override,
    start_rollout,
    step_state,
    wait_for_rollout_state,
    write_link_state,
    write_report,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.policies import write_policy
from tools.lab.waiting import until

#: A node ID that a 1 % wave of the tests' policy includes.
IN_FIRST_PERCENT = "canary-7"


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


async def start_stable(controller: Controller) -> None:
    """Makes version 1.0, which the nodes already run, the stable revision."""
    await start_rollout(controller, target=app("1.0"))
    await wait_for_rollout_state(controller, COMPLETED)


async def add_domain(controller: Controller) -> None:
    await controller.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="shop", spec={"parent": ROOT}))


# The budget.


async def test_concurrent_updates_stay_within_the_budget(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start_rollout(controller, max_unavailable=2)
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1", "n2"]
    await report_update_success(controller, "n1", "n3", "n2")
    shown = await wait_for_rollout_state(controller, COMPLETED)
    assert (shown.waves[0].succeeded, shown.used, shown.complete) == (3, 0, True)
    assert shown.stable_revision == shown.revision


async def test_a_deleted_node_frees_its_slot(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    await until(lambda: nodes_assigned_version(controller) == ["n1"])
    await controller.write(Key(ROOT, "nodes/n1", EXISTENCE), records_pb2.Existence(exists=False))
    await report_update_success(controller, "n2")


async def test_a_silent_node_keeps_its_slot(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1, max_failures=5, node_timeout=NO_TIME)
    await until(lambda: step_state(controller, "n1") is StepPhase.SILENT)
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1"]
    assert "budget is exhausted by nodes that are down" in (await get_rollout(controller)).reason
    await report_update_success(controller, "n1", "n2")


async def test_a_smaller_budget_applies_to_steps_that_replace_others(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start_rollout(controller)
    await until(lambda: len(nodes_assigned_version(controller)) == 3)
    for node in ("n1", "n2", "n3"):  # An update that has not started would be withdrawn instead.
        attempt = list_steps(controller, node)[-1].id
        await submit(
            controller, partial(write_report, node=node, update=node_pb2.UPDATE_STATE_APPLYING, attempt=attempt)
        )
    await edit_policy(controller, app("3.0"), max_unavailable=1)
    await controller.clock.advance(seconds=10)
    assert not nodes_assigned_version(controller, "3.0")
    await report_update_success(controller, "n2", "n3")
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller, "3.0") == ["n1"]


async def test_queued_draft_writes_nothing_after_an_authority_transfer(controller: Controller) -> None:
    replica, domain_rollout = controller.replica, DomainRollout(ROOT, ROOT, "policies/r1")
    await add_nodes(controller, "n1")
    with patch.object(Engine, "write", return_value=None):
        await start_rollout(controller)
        reconciler = RolloutReconciler(replica, Links())
        draft = await reconciler.reconcile(domain_rollout)
    assert callable(draft)
    with patch.object(replica.state.authority, "is_master_of_record", return_value=False):
        await replica.journal().submit(draft)
        assert domain_rollout.key_in(ROOT).read(replica.state) is None
    await replica.journal().submit(draft)
    assert domain_rollout.key_in(ROOT).read(replica.state) is not None


# Waves and the canary.


async def test_the_next_wave_opens_when_the_canary_has_soaked(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "canary")
    await start_rollout(controller, waves=[CANARY])
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["canary"]
    assert (await get_rollout(controller)).reason == "canary: waiting for the first node to update and soak"
    await report_update_success(controller, "canary")
    await until(lambda: len(nodes_assigned_version(controller)) == 3)
    records = [item.write.body() for item in controller.replica.state.audits]
    progress = [record for record in records if record.action == "rollout.progressed"]
    assert [record.details["released_waves"] for record in progress] == ["1", "2"]
    assert progress[1].origin == audit_pb2.AUDIT_ORIGIN_ROLLOUT
    assert [(change.old_value, change.new_value) for change in progress[1].changes] == [("1", "2")]


@pytest.mark.parametrize("has_filter", [False, True])
@pytest.mark.parametrize("canary", ["offline", "overridden", "missing"])
async def test_an_inconclusive_first_wave_borrows_a_node_unless_it_has_a_filter(
    controller: Controller, canary: str, has_filter: bool
) -> None:
    await add_nodes(controller, "n1", "n2")
    if canary != "missing":
        await add_nodes(controller, IN_FIRST_PERCENT, is_live=canary != "offline")
    if canary == "overridden":
        await set_node_override(controller, IN_FIRST_PERCENT, node_pb2.DesiredState(components=app("1.0")))
    wave = {"node_filter": f"id = {IN_FIRST_PERCENT}"} if has_filter else {"percent": 1}
    await start_rollout(controller, waves=[wave])
    await controller.clock.advance(seconds=10)
    if has_filter:
        assert nodes_assigned_version(controller) == []
        assert "to proceed without this wave" in (await get_rollout(controller)).reason
        return
    assert nodes_assigned_version(controller) == ["n1"]
    assert (await get_rollout(controller)).waves[0].updating == 1
    await report_update_success(controller, "n1", "n2")


async def test_a_revision_waits_until_a_canary_has_connected_and_reported(controller: Controller) -> None:
    await controller.clock.idle()
    await submit(controller, partial(draft_node, node="n1"), partial(write_link_state, node="n1"))
    await start_rollout(controller)
    await controller.clock.advance(seconds=10)
    shown = await get_rollout(controller)
    assert (shown.stable_revision, shown.reason) == ("", "no node is available as a canary; 1 cannot be updated now")
    await submit(controller, partial(write_report, node="n1"))
    await report_update_success(controller, "n1")


async def test_an_edit_during_a_rollout_starts_again_with_the_canary(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start_rollout(controller, waves=[CANARY], max_unavailable=1)
    await report_update_success(controller, "canary")
    await until(lambda: "n1" in nodes_assigned_version(controller))
    await edit_policy(controller, app("3.0"), waves=[CANARY])
    await controller.clock.advance(seconds=10)
    assert (nodes_assigned_version(controller), nodes_assigned_version(controller, "3.0")) == (["n1"], ["canary"])
    await report_update_success(controller, "canary", "n1", "n2", version="3.0")


async def test_a_revision_that_changes_no_node_becomes_stable_without_a_step(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "n2", is_live=False)
    await start_rollout(controller, target=app("1.0"), waves=[CANARY])
    assert (await wait_for_rollout_state(controller, COMPLETED)).waves[1].unchanged == 2
    assert (nodes_assigned_version(controller, "1.0"), list_steps(controller, "n1")) == (["n1", "n2"], [])


async def test_an_undo_can_skip_the_waves_but_not_the_budget(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start_stable(controller)
    await edit_policy(controller, waves=[CANARY], max_unavailable=2)
    await report_update_success(controller, "canary", "n1", "n2")
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, skip_waves=True)
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller, "1.0") == ["canary", "n1"]


async def test_reconnecting_node_updates_directly_to_the_target(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await add_nodes(controller, "late", is_live=False)
    await start_rollout(controller, target=app("1.9"))
    await report_update_success(controller, "n1", version="1.9")
    await edit_policy(controller)
    await report_update_success(controller, "n1")
    assert not (await wait_for_rollout_state(controller, TAIL)).complete
    explanation = await explain_rollout(controller)
    assert explanation.advice == advice_pb2.ADVICE_SAFE
    assert [(node.node, node.state) for node in explanation.nodes] == [("late", "deferred")]
    await submit(controller, partial(write_link_state, node="late"))
    await report_update_success(controller, "late")
    await wait_for_rollout_state(controller, COMPLETED)


async def test_node_runs_the_steps_of_two_policies_sequentially(controller: Controller) -> None:
    other = f"domains/{ROOT}/policies/values"
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await until(lambda: nodes_assigned_version(controller))
    await start_rollout(controller, "values", app(configuration={"port": 80}))
    await controller.clock.advance(seconds=10)
    assert (await explain_rollout(controller, other)).nodes[0].reason == f"{NAME} is updating the node"
    await submit(controller, partial(write_report, node="n1", version="2.0"))
    await until(lambda: [step.source for step in list_steps(controller, "n1")] == [NAME, other])


async def test_steps_without_a_slot_come_first(controller: Controller) -> None:
    for policy, version in (("a", "2.0"), ("z", "1.0")):
        spec = policy_pb2.PolicySpec(components=app(version), priority=int(policy == "a"), strategy={})
        await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=policy, spec=spec))
        await wait_for_rollout_state(controller, COMPLETED, f"domains/{ROOT}/policies/{policy}")
    await add_nodes(controller, "n1")
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)
    assert len(read_assignment(controller.replica.state, ROOT, "nodes/n1").pins) == 2


# Failures, pauses and aborts.


async def test_a_failure_pauses_the_rollout_until_there_is_a_fix(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    await report_rollback(controller, "n1")
    shown = await wait_for_rollout_state(controller, PAUSED)
    assert shown.reason.startswith(f"1 node failed, and the limit is 0 (n1 in {ROOT})")
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1"]
    explanation = await explain_rollout(controller)
    assert (explanation.advice, explanation.nodes[0].node, explanation.nodes[0].state) == (
        advice_pb2.ADVICE_UNSAFE,
        "n1",
        "failed",
    )
    await edit_policy(controller, app("2.1"))
    await report_update_success(controller, "n1", "n2", version="2.1")
    await wait_for_rollout_state(controller, COMPLETED)


async def test_resume_accepts_the_failures_so_far_and_only_retry_repeats_them(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    for node in ("n1", "n2"):
        await report_rollback(controller, node)
        await wait_for_rollout_state(controller, PAUSED)
        await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await controller.clock.advance(seconds=10)
    shown = await get_rollout(controller)
    assert (shown.state, shown.waves[0].failed, shown.stable_revision) == (RUNNING, 2, "")
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RETRY)
    await until(lambda: step_state(controller, "n1") is StepPhase.UPDATING)


async def test_failures_still_count_when_their_wave_is_removed(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1")
    await start_rollout(controller, waves=[CANARY, {"node_filter": "id = n1"}])
    await report_update_success(controller, "canary")
    await report_rollback(controller, "n1")
    await edit_policy(controller)
    await controller.clock.advance(seconds=10)
    assert (await get_rollout(controller)).waves[0].failed == 1


async def test_a_canary_that_dies_after_its_soak_time_stops_the_others(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1", "n2")
    await start_rollout(controller, waves=[CANARY], max_unavailable=1)
    await report_update_success(controller, "canary")
    await until(lambda: "n1" in nodes_assigned_version(controller))
    await report_crash(controller, "canary")
    await wait_for_rollout_state(controller, PAUSED)
    await report_update_success(controller, "n1", "canary")
    await controller.clock.advance(seconds=10)
    assert not list_steps(controller, "n2")


async def test_canary_failure_in_the_tail_state_pauses_the_rollout_for_offline_nodes(controller: Controller) -> None:
    await add_nodes(controller, "canary")
    await add_nodes(controller, "away", is_live=False)
    await start_rollout(controller, waves=[CANARY])
    await report_update_success(controller, "canary")
    await wait_for_rollout_state(controller, rollout_pb2.ROLLOUT_STATE_TAIL)
    await report_crash(controller, "canary")
    await wait_for_rollout_state(controller, PAUSED)


async def test_a_node_that_is_down_gets_the_fix_before_its_wave(controller: Controller) -> None:
    await add_nodes(controller, "canary", "n1")
    strategy: Any = {"waves": [CANARY], "max_unavailable": 1, "condition": "health = OK"}
    await start_rollout(controller, **strategy)
    await report_update_success(controller, "canary")
    await report_crash(controller, "n1")
    await edit_policy(controller, app("2.1"), **strategy)
    await report_update_success(controller, "n1", "canary", version="2.1")


async def test_a_stuck_node_is_still_reported_when_the_policy_stops_selecting_it(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await report_crash(controller, "n1")
    await wait_for_rollout_state(controller, PAUSED)
    await controller.stub.UpdatePolicy(
        policy_pb2.UpdatePolicyRequest(
            policy={"name": NAME, "spec": {"tags": ["other"]}}, update_mask={"paths": ["spec.tags"]}
        )
    )
    await controller.clock.advance(seconds=10)
    assert (await get_rollout(controller)).used == 1
    assert [node.node for node in (await explain_rollout(controller)).nodes] == ["n1"]


async def test_a_node_is_stuck_only_after_its_update_has_ended(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await until(lambda: nodes_assigned_version(controller))
    verifying = partial(write_report, update=node_pb2.UPDATE_STATE_VERIFYING)
    await submit(controller, partial(verifying, node="n1", version="2.0", health=FAILED))
    await controller.clock.advance(seconds=10)
    assert step_state(controller, "n1") is StepPhase.UPDATING
    await report_crash(controller, "n1")
    await report_update_success(controller, "n1")


async def test_an_automatic_abort_rolls_back_and_only_slot_holders_ignore_a_freeze(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_stable(controller)
    await edit_policy(controller, on_failure="abort", condition="version = 1.0")
    await report_update_success(controller, "n1")
    await set_constraints(controller, freezes=[{"end_time": timestamp(2**41), "reason": "elections"}])
    await submit(controller, partial(write_report, node="n2", version="2.0", health=FAILED))
    await report_update_success(controller, "n2", version="1.0")
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1"]
    await set_constraints(controller)
    await report_update_success(controller, "n1", version="1.0")
    await controller.clock.advance(seconds=10)
    shown = await get_rollout(controller)
    assert (shown.state, shown.complete, shown.waves[0].succeeded) == (ABORTED, False, 2)
    assert shown.target_revision == shown.stable_revision != shown.revision


async def test_status_explains_a_failure_after_its_rollback(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_stable(controller)
    await edit_policy(controller, on_failure="abort")
    await until(lambda: nodes_assigned_version(controller))
    await controller.clock.advance(seconds=1)
    await submit(controller, partial(write_report, node="n1", version="2.0", health=FAILED))
    await report_update_success(controller, "n1", version="1.0")
    await controller.clock.advance(seconds=10)
    status = await explain_rollout(controller)
    assert status.advice == advice_pb2.ADVICE_UNSAFE
    assert status.warnings == ["n1 failed: the node is not healthy"]

    await edit_policy(controller, app("3.0"))
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_ABORT)
    await controller.clock.advance(seconds=10)
    assert not (await explain_rollout(controller)).warnings


async def test_a_pruned_aborted_revision_rolls_back_during_a_pause(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    await start_stable(controller)
    await edit_policy(controller)
    await until(lambda: nodes_assigned_version(controller))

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
    assert nodes_assigned_version(controller, "1.0") == ["n1"]


async def test_a_user_pauses_and_resumes(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    await until(lambda: nodes_assigned_version(controller))
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_PAUSE)
    await report_update_success(controller, "n1")
    await controller.clock.advance(seconds=10)
    assert nodes_assigned_version(controller) == ["n1"]
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_RESUME)
    await report_update_success(controller, "n2")


# Changes of the fleet.


async def test_override_during_an_update_frees_the_slot_and_is_reported(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1)
    await until(lambda: nodes_assigned_version(controller))
    await set_node_override(controller, "n1", node_pb2.DesiredState(components=app("3.0")))
    await submit(controller, partial(write_report, node="n1", version="3.0"))
    await report_update_success(controller, "n2")
    assert (await wait_for_rollout_state(controller, COMPLETED)).waves[0].overridden == 1
    assert (await explain_rollout(controller)).nodes[0].reason == "overridden by the node's override"


async def test_enforced_policy_overrides_the_rollout_and_is_reported(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    spec = policy_pb2.PolicySpec(components=app("1.0"), enforced=True)
    await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="held", spec=spec))
    await start_rollout(controller)
    assert (await wait_for_rollout_state(controller, COMPLETED)).waves[0].overridden == 1
    assert (await explain_rollout(controller)).nodes[0].reason == f"overridden by domains/{ROOT}/policies/held"
    assert not nodes_assigned_version(controller)


async def test_a_step_in_an_unknown_state_counts_as_silent(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2")
    await start_rollout(controller, max_unavailable=1, max_failures=5)
    await until(lambda: nodes_assigned_version(controller))
    record = NODE_ASSIGNMENT.message()
    record.CopyFrom(read_assignment(controller.replica.state, ROOT, "nodes/n1"))
    record.steps[0].state = 99
    await controller.write(Key(ROOT, "nodes/n1", NODE_ASSIGNMENT), record)
    await controller.clock.advance(seconds=10)
    assert (await explain_rollout(controller)).nodes[0].state == "silent"
    assert nodes_assigned_version(controller) == ["n1"]
    await report_update_success(controller, "n1", "n2")


async def test_a_large_configuration_can_be_edited_and_undone(controller: Controller) -> None:
    first, second = (app("1.0", {"text": letter * 40_000}) for letter in "ab")
    await add_nodes(controller, "n1")
    await start_rollout(controller, target=first)
    revision = (await get_rollout(controller)).revision
    await edit_policy(controller, second)
    await until(lambda: get_assigned_spec(controller, "n1").components == second)
    await control_rollout(controller, rollout_pb2.ROLLOUT_ACTION_UNDO, revision=revision)
    await until(lambda: get_assigned_spec(controller, "n1").components == first)


async def test_a_node_is_not_moved_during_its_update(controller: Controller) -> None:
    await add_domain(controller)
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await until(lambda: nodes_assigned_version(controller))
    move = node_pb2.MoveNodeRequest(name="nodes/n1", domain="shop")
    error = await expect_rpc_error(controller.stub.MoveNode(move))
    assert (error.code, NAME in error.message) == (grpc.StatusCode.FAILED_PRECONDITION, True)
    await report_update_success(controller, "n1")
    await controller.stub.MoveNode(move)
    assert (await wait_for_rollout_state(controller, COMPLETED)).waves[0].succeeded == 1


async def test_a_finished_rollout_is_inert_until_a_node_falls_behind(controller: Controller) -> None:
    await add_domain(controller)
    await add_nodes(controller, "n1")
    await start_rollout(controller)
    await report_update_success(controller, "n1")
    finished = await wait_for_rollout_state(controller, COMPLETED)
    await controller.clock.advance(seconds=10)
    with patch.object(RolloutReconciler, "reconcile") as reconcile:
        await submit(controller, partial(write_report, node="n1", version="2.0", health=FAILED))
        await submit(controller, partial(write_link_state, node="n1", is_live=False))
        await controller.clock.advance(seconds=70)
    assert (reconcile.call_args_list, await get_rollout(controller)) == ([], finished)
    await add_nodes(controller, "unpinned")
    await report_update_success(controller, "unpinned")


async def test_an_unstaged_policy_has_no_record_and_is_complete(controller: Controller) -> None:
    await add_nodes(controller, "n1")
    spec = policy_pb2.PolicySpec(components=V2)
    await controller.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="r1", spec=spec))
    await controller.clock.advance(seconds=10)
    assert (await get_rollout(controller)).complete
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
    error = await expect_rpc_error(start_rollout(controller, **strategy))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, f"spec.strategy.{field}")


async def test_new_leader_finds_active_steps_without_reading_every_stale_row(controller: Controller) -> None:
    await add_nodes(controller, "n1", "n2", "n3")
    await start_rollout(controller, max_unavailable=1)
    await controller.clock.advance(seconds=10)
    nodes = controller.replica.nodes

    with (
        patch.object(nodes, "refresh_slice", return_value=False),
        patch.object(RolloutReconciler, "_reconcile_rollout", return_value=None),
        patch.object(RolloutReconciler, "_reconcile_node", return_value=None) as reconcile_node,
    ):
        nodes.columns.mark_stale(nodes.columns.column("present"))
        await controller.log.leases[-1].release()
        await controller.clock.advance(seconds=30)

    assert {call.args[0] for call in reconcile_node.call_args_list} == {"nodes/n1"}
