"""What the command line sends for rollouts, and that it claims no more than is known."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli.commands.fleet.rollouts import read_wave
from souverix.client.errors import BadInput
from souverix.client.rollouts import cut_off_notes, undo_of
from souverix.v1 import artifact_pb2, node_pb2, rollout_pb2, supply_chain_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from souverix.v1.rollout_pb2 import Rollout, RolloutSpec, RolloutWave
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, Silence, ctl

NAME = "domains/a/rollouts/r"
RECEIPT = WriteReceipt(domain="a", controller="a-control")


def script(controller: ScriptedController, report: Any = None, **fields: Any) -> Rollout:
    held = Rollout(name=NAME, id="r", domain="a", **fields)
    for method in ("Create", "Update", "Control"):
        reply = getattr(rollout_pb2, f"{method}RolloutResponse")(rollout=held, receipt=RECEIPT)
        controller.on(getattr(rollout_pb2, f"{method}RolloutRequest"), reply)
    controller.on(rollout_pb2.GetRolloutRequest, rollout_pb2.GetRolloutResponse(rollout=held))
    controller.on(
        rollout_pb2.ListRolloutsRequest, rollout_pb2.ListRolloutsResponse(rollouts=[held])
    )
    controller.on(rollout_pb2.PlanRolloutRequest, rollout_pb2.PlanRolloutResponse(warnings=["odd"]))
    explained = rollout_pb2.ExplainRolloutResponse(**(report or {}))
    controller.on(rollout_pb2.ExplainRolloutRequest, explained)
    return held


def test_a_wave_of_no_percent_is_not_a_wave_of_all_nodes() -> None:
    assert read_wave("10%") == RolloutWave(percent=10)
    assert read_wave("0%") == RolloutWave(node_filter="0%"), "the controller refuses it"


def test_a_wave_has_thresholds_as_numbers_or_shares() -> None:
    wave = read_wave("lab: tags:lab; max-failed=0; max-failed=5%; min-domains=2")
    assert wave == RolloutWave(
        name="lab", node_filter="tags:lab", max_failed=0, max_failed_percent=5, min_domains=2
    )
    assert read_wave('region = "a; max-failed=1"').node_filter == 'region = "a; max-failed=1"'
    with pytest.raises(BadInput, match="no threshold"):
        read_wave("10%; min-domains=5%")


async def test_an_edit_keeps_the_rest_of_the_target_and_is_planned(
    serve: Serve, controller: ScriptedController
) -> None:
    target = node_pb2.DesiredState(components={"modem": node_pb2.ComponentSpec(target_version="3")})
    target.configuration.update({"kept": 1})
    script(controller, spec={"target": target})
    parts = ("--target-component", "radio=2", "--config", "old=null")
    ran = await ctl("set", "rollout", "a/r", *parts, "--server", await serve(controller))
    (sent,) = controller.requests(rollout_pb2.UpdateRolloutRequest)
    assert sent.update_mask.paths == ["spec.target.components", "spec.target.configuration"]
    assert set(sent.rollout.spec.target.components) == {"modem", "radio"}
    assert MessageToDict(sent.rollout.spec.target.configuration) == {"kept": 1, "old": None}
    assert "note: odd" in ran.err


async def test_an_undo_keeps_budget_and_times_and_nothing_that_could_hold_it_up(
    serve: Serve, controller: ScriptedController
) -> None:
    kept: dict[str, Any] = {"max_failures": 3, "soak_time": {"seconds": 5}, "labels": {"a": "b"}}
    spec = RolloutSpec(
        override_constraints="CVE-2026-1",
        node_filter="version < 2.0",
        condition="version < 2.0",
        waves=[{"percent": 1}],
        component_order=["modem"],
        **kept,
    )
    script(controller, spec=spec)
    undo = ("rollout", "undo", "a/r", "--server", await serve(controller))
    assert "note: odd" in (await ctl(*undo)).err
    await ctl(*undo, "--override-constraints", "it is bad")
    assert [each.spec for each in controller.requests(rollout_pb2.CreateRolloutRequest)] == [
        RolloutSpec(undoes=NAME, override_constraints=reason, **kept)
        for reason in ("", "it is bad")
    ]


def test_an_undo_has_an_id_that_is_free_and_not_too_long() -> None:
    assert undo_of(Rollout(id="r"), [Rollout(id="r-undone")]).rollout_id == "r-undone-2"
    assert undo_of(Rollout(id="r" * 63), []).rollout_id == f"{'r' * 56}-undone"


async def test_a_pause_names_who_goes_on_and_a_resume_that_has_no_effect_says_so(
    serve: Serve, controller: ScriptedController
) -> None:
    domains = [
        {"domain": "a"},
        {"domain": "region", "parent": "a", "unreachable": True, "may_update": 7},
        {"domain": "zone", "parent": "region", "unreachable": True, "may_update": 4},
    ]
    script(controller, {"advice": "ADVICE_UNSAFE", "reasons": ["retry it"], "domains": domains})
    server = ("--server", await serve(controller))
    for action in ("pause", "abort"):
        (note,) = (await ctl("rollout", action, "a/r", *server)).err.splitlines()
        assert "domain region is cut off" in note
        assert "up to 7 nodes" in note
    assert "it stays paused: retry it" in (await ctl("rollout", "resume", "a/r", *server)).err
    assert "all nodes are updated" not in (await ctl("rollout", "explain", "a/r", *server)).err


async def test_status_counts_nodes_that_were_left_out_and_a_watch_ends_at_a_pause(
    serve: Serve, controller: ScriptedController
) -> None:
    waves = [{"succeeded": 199, "skipped": 1, "succeeded_domains": 1}]
    contents = [{"name": "version 2.0", "digests": ["sha256:ab"]}]
    script(controller, state="ROLLOUT_STATE_RUNNING", waves=waves, contents=contents)
    paused = Rollout(name=NAME, state="ROLLOUT_STATE_PAUSED")
    steps: list[Any] = [rollout_pb2.WatchRolloutsResponse(changed=paused), Silence()]
    controller.on(rollout_pb2.WatchRolloutsRequest, steps)
    ran = await ctl("rollout", "status", "a/r", "--watch", "--server", await serve(controller))
    assert all(each in ran.out for each in ("SKIPPED", " 99%", "PAUSED"))
    assert "updated: 199/200; 1 skipped" in ran.err
    assert "version 2.0 is sha256:ab" in ran.err


async def test_status_does_not_count_updates_in_progress_as_failures(
    serve: Serve, controller: ScriptedController
) -> None:
    script(
        controller,
        waves=[{"updating": 1, "soaking": 1}],
        contents=[{"name": "version 2.0"}],
        used={"failures": 2},
        budget={"failures": 10},
    )
    ran = await ctl("rollout", "status", "a/r", "--server", await serve(controller))
    assert "2 in progress, 0 failed (limit 10)" in ran.err
    assert "no artifact is registered for version 2.0" in ran.err


def test_a_zone_that_is_cut_off_does_not_claim_that_the_others_stand_still() -> None:
    (note,) = cut_off_notes([rollout_pb2.RolloutDomain(domain="a", unreachable=True)])
    assert "the last that are known here" in note


async def test_a_plan_names_vulnerabilities_and_the_age_of_the_feeds(
    serve: Serve, controller: ScriptedController
) -> None:
    script(controller)
    plan = rollout_pb2.PlanRolloutResponse()
    change = plan.vulnerability_changes.add(
        component="web", from_version="1", to_version="2", nodes=3
    )
    change.feed_time.FromJsonString("2026-01-02T03:00:00Z")
    change.fixes.count = 4
    change.fixes.worst.add(id="CVE-2026-1", severity="VULNERABILITY_SEVERITY_HIGH")
    controller.on(rollout_pb2.PlanRolloutRequest, plan)
    ran = await ctl("rollout", "plan", "a/r", "--server", await serve(controller))
    assert "web from 1 to 2 on 3 nodes, by advisories up to 2026-01-02:" in ran.out
    assert "fixes CVE-2026-1 (high) and 3 more" in ran.out


async def test_a_severity_limit_is_set_and_removed_alone(
    serve: Serve, controller: ScriptedController
) -> None:
    policy = artifact_pb2.SupplyPolicy(name="domains/a/supply-policy", domain="a")
    controller.on(
        artifact_pb2.GetSupplyPolicyRequest, artifact_pb2.GetSupplyPolicyResponse(policy=policy)
    )
    controller.on(
        artifact_pb2.UpdateSupplyPolicyRequest,
        artifact_pb2.UpdateSupplyPolicyResponse(policy=policy, receipt=RECEIPT),
    )
    command = ("set", "supply-policy", "a", "--server", await serve(controller))
    await ctl(*command, "--severity-limit", "high")
    await ctl(*command, "--unset", "severity-limit")
    sent = controller.requests(artifact_pb2.UpdateSupplyPolicyRequest)
    assert [each.update_mask.paths for each in sent] == [["spec.severity_limit"]] * 2
    assert [each.policy.spec.severity_limit for each in sent] == [
        supply_chain_pb2.VULNERABILITY_SEVERITY_HIGH,
        0,
    ]


async def test_a_list_shows_the_versions_of_named_components(
    serve: Serve, controller: ScriptedController
) -> None:
    components = {"web": {"target_version": "2"}, "modem": {}}
    script(controller, spec={"target": {"target_version": "1.4", "components": components}})
    assert "1.4, web=2" in (await ctl("get", "rollouts", "--server", await serve(controller))).out
