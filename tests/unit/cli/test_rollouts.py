"""Rollout commands send the correct requests and report only known status."""

from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli.commands.fleet.strategy import parse_wave
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import BadInput
from souverix.client.rollouts import disconnected_domain_warnings, prune_blockers
from souverix.v1 import artifact_pb2, job_pb2, policy_pb2, rollout_pb2, supply_chain_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from souverix.v1.rollout_pb2 import Rollout, RolloutWave
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import NoReply, ScriptedController, ctl

NAME = "domains/a/policies/r"
RECEIPT = WriteReceipt(domain="a", controller="a-control")


def script(controller: ScriptedController, report: Any = None, **fields: Any) -> Rollout:
    held = Rollout(name=NAME, id="r", domain="a", **fields)
    reply = rollout_pb2.ControlRolloutResponse(rollout=held, receipt=RECEIPT, revision="2-ab")
    controller.on(rollout_pb2.ControlRolloutRequest, reply)
    controller.on(rollout_pb2.GetRolloutRequest, rollout_pb2.GetRolloutResponse(rollout=held))
    controller.on(rollout_pb2.ListRolloutsRequest, rollout_pb2.ListRolloutsResponse(rollouts=[held]))
    explained = rollout_pb2.ExplainRolloutResponse(**(report or {}))
    controller.on(rollout_pb2.ExplainRolloutRequest, explained)
    return held


def test_zero_percent_wave_does_not_select_all_nodes() -> None:
    assert parse_wave("10%") == RolloutWave(percent=10)
    assert parse_wave("0%") == RolloutWave(node_filter="0%"), "the controller refuses it"


def test_a_wave_can_end_with_a_threshold() -> None:
    wave = parse_wave("lab: tags:lab; min-succeeded=2")
    assert wave == RolloutWave(name="lab", node_filter="tags:lab", min_succeeded=2)
    quoted = 'region = "a; min-succeeded=1"'
    assert parse_wave(quoted).node_filter == quoted
    for threshold in ("min-succeeded=5%", "max-failed=1"):
        with pytest.raises(BadInput, match="not a valid threshold"):
            parse_wave(f"10%; {threshold}")


@pytest.mark.parametrize(
    ("command", "fields"),
    [
        ("approve a/r --revision 2-ab", {"action": "ROLLOUT_ACTION_APPROVE", "revision": "2-ab"}),
        ("override a/r --reason CVE", {"action": "ROLLOUT_ACTION_OVERRIDE", "reason": "CVE"}),
        (
            "override --job a/r --in b --ttl 2h --reason CVE",
            {"action": "ROLLOUT_ACTION_OVERRIDE", "name": "domains/b/jobs/a.r", "reason": "CVE", "ttl": "7200s"},
        ),
        ("promote a/r --revision 2-ab", {"action": "ROLLOUT_ACTION_PROMOTE", "revision": "2-ab"}),
        ("retry --job a/r", {"action": "ROLLOUT_ACTION_RETRY", "name": "domains/a/jobs/r"}),
        (
            "undo a/r --to-revision 1-cd --skip-waves",
            {"action": "ROLLOUT_ACTION_UNDO", "revision": "1-cd", "skipWaves": True},
        ),
    ],
)
async def test_control_request_identifies_its_policy_or_job(
    serve: Serve, controller: ScriptedController, command: str, fields: dict[str, Any]
) -> None:
    script(controller)
    history = policy_pb2.ListPolicyRevisionsResponse(revisions=[{"id": "2-ab"}, {"id": "1-cd"}])
    controller.on(policy_pb2.ListPolicyRevisionsRequest, history)
    result = await ctl("rollout", *command.split(), "--request-id", "x", "--server", await serve(controller))
    assert result.exit_code == 0, result.err
    sent = controller.requests(rollout_pb2.ControlRolloutRequest)[-1]
    assert MessageToDict(sent) == {"name": NAME, "requestId": "x"} | fields


async def test_promote_applies_only_to_the_revision_that_the_user_confirmed(
    serve: Serve, controller: ScriptedController
) -> None:
    script(controller, revision="1-cd", waves=[{"ready": 1}])
    await ctl("rollout", "promote", "a/r", "--server", await serve(controller))
    assert controller.requests(rollout_pb2.ControlRolloutRequest)[-1].revision == "1-cd"


@pytest.mark.parametrize(("stable", "outcome"), [("1-cd", "aborted"), ("2-ab", "was not aborted")])
async def test_abort_reports_when_it_only_pauses(
    serve: Serve, controller: ScriptedController, stable: str, outcome: str
) -> None:
    script(controller, stable_revision=stable)
    result = await ctl("rollout", "abort", "a/r", "--server", await serve(controller))
    assert f"rollout a/r {outcome}" in result.out
    assert ("rollout undo a/r" in result.err) == (outcome != "aborted")


async def test_undo_specifies_the_revision_to_restore(serve: Serve, controller: ScriptedController) -> None:
    script(controller)
    history = policy_pb2.ListPolicyRevisionsResponse(
        revisions=[{"id": "12-ab"}, {"id": "1-cd", "is_undo_target": True}]
    )
    controller.on(policy_pb2.ListPolicyRevisionsRequest, history)
    undo = ("rollout", "undo", "a/r", "--server", await serve(controller))
    assert "revision to restore: 1-cd" in (await ctl(*undo)).err
    assert "use the full ID: 1-cd\n" in (await ctl(*undo, "--to-revision", "1")).err


@pytest.mark.parametrize("strategy", [None, {}])
async def test_status_reports_that_an_unstaged_policy_is_not_tracked(
    serve: Serve, controller: ScriptedController, strategy: Any
) -> None:
    script(controller, state="ROLLOUT_STATE_COMPLETED", strategy=strategy)
    result = await ctl("rollout", "status", "a/r", "--server", await serve(controller))
    assert ("get drift" in result.err) == (strategy is None)


async def test_job_accepts_the_strategy_options(serve: Serve, controller: ScriptedController) -> None:
    controller.on(job_pb2.CreateJobRequest, job_pb2.CreateJobResponse(receipt=RECEIPT))
    options = ("--action", "restart sip", "--wave", "10%", "--ttl", "1h")
    await ctl("create", "job", "a/j", *options, "--server", await serve(controller))
    (sent,) = controller.requests(job_pb2.CreateJobRequest)
    assert MessageToDict(sent.spec) == {
        "action": {"restart": {"component": "sip"}},
        "strategy": {"waves": [{"percent": 10}]},
        "ttl": "3600s",
    }


async def test_create_rollout_points_to_policies() -> None:
    assert "`set policy` or `create policy`" in (await ctl("create", "rollout", "a/r")).err


def test_a_prune_waits_only_for_incomplete_policies_of_the_same_components() -> None:
    others = [("done", {"sip"}, True), ("unrelated", {"db"}, False), ("new", {"sip", "db"}, False)]
    assert prune_blockers({"sip"}, others) == ["new"]


async def test_pause_lists_disconnected_domains_that_keep_updating(
    serve: Serve, controller: ScriptedController
) -> None:
    domains = [
        {"domain": "a"},
        {"domain": "region", "parent": "a", "unreachable": True, "may_update": 7},
        {"domain": "zone", "parent": "region", "unreachable": True, "may_update": 4},
    ]
    script(controller, {"domains": domains})
    server = ("--server", await serve(controller))
    for action in ("pause", "abort"):
        (note,) = (await ctl("rollout", action, "a/r", *server)).err.splitlines()
        assert "domain region is disconnected" in note
        assert "up to 7 nodes" in note


async def test_status_counts_excluded_nodes_and_watch_exits_on_pause(
    serve: Serve, controller: ScriptedController
) -> None:
    waves = [{"succeeded": 190, "unchanged": 9, "overridden": 1}]
    script(controller, state="ROLLOUT_STATE_RUNNING", waves=waves)
    paused = Rollout(name=NAME, state="ROLLOUT_STATE_PAUSED")
    steps: list[Any] = [rollout_pb2.WatchRolloutsResponse(changed=paused), NoReply()]
    controller.on(rollout_pb2.WatchRolloutsRequest, steps)
    result = await ctl("rollout", "status", "a/r", "--watch", "--server", await serve(controller))
    assert all(text in result.out for text in ("OVERRIDDEN", " 99%", "PAUSED"))
    assert "updated: 199/200; 1 overridden" in result.err
    assert result.exit_code == ExitCode.STOPPED


async def test_status_does_not_count_updates_in_progress_as_failures(
    serve: Serve, controller: ScriptedController
) -> None:
    script(controller, waves=[{"updating": 1, "soaking": 1}], used=2, budget=10)
    result = await ctl("rollout", "status", "a/r", "--server", await serve(controller))
    assert "updated: 0/2; 2 unavailable (limit 10)" in result.err


def test_unreachable_domain_is_labeled_as_last_known_status() -> None:
    (note,) = disconnected_domain_warnings([rollout_pb2.RolloutDomain(domain="a", unreachable=True)])
    assert "the last known status" in note


async def test_plan_shows_vulnerabilities_and_feed_age(serve: Serve, controller: ScriptedController) -> None:
    plan = policy_pb2.PreviewPolicyResponse()
    change = plan.vulnerability_changes.add(component="web", from_version="1", to_version="2", nodes=3)
    change.feed_time.FromJsonString("2026-01-02T03:00:00Z")
    change.fixed.count = 4
    change.fixed.worst.add(id="CVE-2026-1", severity="VULNERABILITY_SEVERITY_HIGH")
    controller.on(policy_pb2.PreviewPolicyRequest, plan)
    result = await ctl("create", "policy", "a/r", "--dry-run", "--server", await serve(controller))
    assert "web from 1 to 2 on 3 nodes, based on advisories up to 2026-01-02:" in result.out
    assert "fixes CVE-2026-1 (high) and 3 more" in result.out


async def test_severity_limit_is_set_and_removed_independently(serve: Serve, controller: ScriptedController) -> None:
    policy = artifact_pb2.SupplyPolicy(name="domains/a/supply-policy", domain="a")
    controller.on(artifact_pb2.GetSupplyPolicyRequest, artifact_pb2.GetSupplyPolicyResponse(policy=policy))
    controller.on(
        artifact_pb2.UpdateSupplyPolicyRequest, artifact_pb2.UpdateSupplyPolicyResponse(policy=policy, receipt=RECEIPT)
    )
    command = ("set", "supply-policy", "a", "--server", await serve(controller))
    await ctl(*command, "--severity-limit", "high")
    await ctl(*command, "--unset", "severity-limit")
    sent = controller.requests(artifact_pb2.UpdateSupplyPolicyRequest)
    assert [request.update_mask.paths for request in sent] == [["spec.severity_limit"]] * 2
    assert [request.policy.spec.severity_limit for request in sent] == [supply_chain_pb2.VULNERABILITY_SEVERITY_HIGH, 0]


async def test_a_list_shows_the_revision_and_its_versions(serve: Serve, controller: ScriptedController) -> None:
    script(controller, revision="2-ab", summary="web 2")
    listed = await ctl("get", "rollouts", "--server", await serve(controller))
    assert listed.out.splitlines()[1].split()[:4] == ["a/r", "2-ab", "web", "2"]
