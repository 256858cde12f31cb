"""An unattended pipeline does not cancel an operator's decision, and fails when the rollout fails."""

import base64
from functools import partial

import pytest
import yaml

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.sites import Daemon, Sites
from tests.support.builders.signers import Signer

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
LAB = {"waves": [{"name": "lab", "nodeFilter": "id = lab"}], "soakTime": "10s"}
RELEASE = {"kind": "ARTIFACT_KIND_PACKAGE", "component": "sip", "version": "2.0", "digest": f"sha256:{'0' * 64}"}


@pytest.mark.parametrize(("action", "state"), [("abort", "ABORTED"), ("pause", "PAUSED")])
def test_watching_a_failed_rollout_fails_the_pipeline(sites: Sites, action: str, state: str) -> None:
    sites.add_node("n1")
    sites.start(strategy := ONE | {"onFailure": action})
    sites.push("2.0-bad", strategy)
    assert state in sites.ctl("rollout status global/sip --watch", code=ExitCode.STOPPED).out

    wait = "wait rollout global/sip --for"
    assert f"global/sip is {state}" in sites.ctl(wait, "state=COMPLETED", code=ExitCode.STOPPED).err
    sites.ctl(wait, f"state={state}")
    sites.ctl("rollout status global/sip")


def test_waiting_for_a_stopped_job_fails(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create node offline")
    ctl("create job global/restart --action restart --yes")
    ctl("rollout pause --job global/restart --reason 'busy hour'")
    waited = ctl("wait job global/restart --for rollout.state=COMPLETED", code=ExitCode.STOPPED)
    assert "job global/restart is PAUSED: busy hour" in waited.err
    ctl("rollout status --job global/restart --watch", code=ExitCode.STOPPED)


@pytest.mark.parametrize(("action", "word"), [("pause", "paused"), ("abort", "aborted")])
@pytest.mark.parametrize("reason", ["", "busy hour"])
def test_the_status_names_who_stopped_a_rollout(fleet: Fleet, action: str, word: str, reason: str) -> None:
    ctl, alice = fleet.root.ctl, fleet.add_user("alice", "domain-admin")
    ctl("create node offline")
    ctl("create job global/restart --action restart --yes")
    ctl(f"rollout {action} --job global/restart --reason '{reason}'", user=alice)
    fleet.advance(seconds=5)
    shown = ctl("get job global/restart -o json").json["job"]["rollout"]["reason"]
    assert shown == (f"{reason} ({word} by user:alice)" if reason else f"{word} by user:alice")


def stop_at_the_lab(sites: Sites, action: str = "pause") -> Daemon:
    """Stops 2.0 after the canary, for a fault that no health check sees. Returns the production daemon."""
    lab, production = sites.add_node("lab"), sites.add_node("n1")
    sites.start(LAB)
    sites.push("2.0", LAB)
    sites.wait_until(lambda: lab.version == "2.0")
    sites.ctl(f"rollout {action} global/sip --reason 'one-way audio'")
    return production


@pytest.mark.parametrize("action", ["pause", "abort"])
def test_an_unrelated_commit_does_not_lift_a_manual_stop(sites: Sites, action: str) -> None:
    production = stop_at_the_lab(sites, action)
    for expires in (300, 200):
        sites.commit("2.0", LAB, expires=expires)
        plan = sites.run_ci().out
        assert "the rollout stays paused: user:" in plan
        assert "(one-way audio), and the edit retains its change to components.sip.targetV" in plan
    sites.wait(75)
    assert (production.versions, sites.get_state()) == ([], "PAUSED")

    sites.ctl("rollout resume global/sip")
    sites.commit("2.0", LAB, expires=100)
    assert "paused" not in sites.run_ci().out
    sites.wait_until(lambda: production.version == "2.0")


def test_replacing_the_paused_change_lifts_the_pause(sites: Sites) -> None:
    production = stop_at_the_lab(sites)
    sites.push("2.0", LAB, expires=300)
    sites.commit("2.1", LAB, expires=300)
    assert "paused" not in sites.run_ci().out
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    assert production.versions == ["2.1"]


def test_a_pause_survives_an_undo_and_the_removal_of_the_strategy(sites: Sites) -> None:
    stop_at_the_lab(sites)
    sites.push("2.0", LAB, expires=300)
    sites.commit("2.0", None, expires=300)
    rejection = sites.run_ci(code=ExitCode.MANUAL_CHANGE)
    assert "removing the strategy would deliver its change" in rejection.out
    assert "removing the strategy would deliver its change" in rejection.err

    sites.ctl("rollout undo global/sip --yes")
    assert sites.get_state() == "PAUSED"


def test_a_pause_holds_an_edit_that_was_made_during_a_partition(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create policy zone/sip --config app:port=1 --yes")
    zone.ctl("create node offline")
    zone.ctl("set policy zone/sip --config app:port=2 --soak-time 1h --yes")
    fleet.advance(seconds=5)
    fleet.partition(zone)
    fleet.advance(seconds=15)
    zone.ctl("rollout pause zone/sip --reason 'wrong port'")
    root.ctl("set policy zone/sip --config app:expires=300 --yes")
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    for controller in (root, zone):
        rollout = controller.ctl("get rollout zone/sip -o json").json["rollout"]
        assert (rollout["revision"][0], rollout["state"]) == ("3", "ROLLOUT_STATE_PAUSED")
        assert "(wrong port), and this revision retains its change" in rollout["reason"]


def test_diff_plans_an_artifact_together_with_its_policy(sites: Sites) -> None:
    sites.add_node("n1")
    sites.start(ONE)
    sites.commit("2.0", ONE)
    diff = partial(sites.ctl, "diff -f", sites.file, code=ExitCode.DIFFERENT)
    assert "no artifact is registered for sip 2.0" in diff().out

    spec = RELEASE | {"irreversibleReason": "it migrates the database"}
    artifact = yaml.safe_dump({"artifact": {"name": "global/sip-2", "spec": spec}})
    sites.file.write_text(f"{sites.file.read_text()}---\n{artifact}")
    plan = diff(user=sites.fleet.add_user("vera", "viewer")).out
    assert "plan: updates 1 node" in plan
    assert "cannot roll back from sip 2.0: it migrates the database" in plan
    assert "no artifact is registered" not in plan
    assert "ignores" not in plan
    assert sites.ctl("get artifacts -o name").out == ""


@pytest.mark.parametrize("is_signed", [True, False])
def test_diff_verifies_a_new_artifact(sites: Sites, is_signed: bool) -> None:
    """Under an enforced supply policy, the plan of a commit equals the plan after its artifact is written."""
    sites.add_node("n1")
    sites.start(ONE)
    signer, file = Signer("release"), sites.fleet.directory / "trust.yaml"
    trusted = {"name": "release", "publicKeyPem": signer.public_pem, "uses": ["SIGNER_USE_PAYLOAD"]}
    file.write_text(yaml.safe_dump({"signers": [trusted], "enforcement": "ENFORCEMENT_MODE_ENFORCE"}))
    sites.ctl("set supply-policy global -f", file)
    spec: dict[str, object] = dict(RELEASE)
    if is_signed:
        signature = base64.b64encode(signer.raw_signature(RELEASE["digest"])).decode()
        spec["payloadSignature"] = {"signature": signature}
    file.write_text(yaml.safe_dump({"artifact": {"name": "global/sip-2", "spec": spec}}))
    sites.commit("2.0", ONE)

    def plan() -> str:
        code = ExitCode.DIFFERENT if is_signed else ExitCode.FAILED
        output = sites.ctl("diff -f", sites.file, "-f", file, code=code).out
        return output.partition("~ policy")[2]

    combined = plan()
    assert ("plan: updates 1 node" in combined) is is_signed
    sites.ctl("apply --yes -f", file)
    assert plan() == combined


def test_policies_show_a_pause_that_a_changed_release_causes(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create node offline")
    root.ctl("create policy global/sip --version sip=2.0 --wave 10% --yes")
    file = fleet.directory / "artifact.yaml"
    file.write_text(yaml.safe_dump({"artifact": {"name": "global/sip-2", "spec": RELEASE}}))
    assert "paused" not in root.ctl("get policies").out

    assert "paused" in root.watch("get policies", meanwhile=lambda: root.ctl("apply --yes -f", file))
