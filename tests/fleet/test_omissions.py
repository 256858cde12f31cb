"""An omission is not an instruction to remove a protection or a node's data."""

import asyncio
import json
import shutil
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.node.main import main as souverix_node
from souverix.node.updates.applications import Applications
from souverix.node.updates.updater import CallResult
from souverix.node.work.reported_state import compute_fingerprint
from souverix.node.work.reporter import Reporter
from souverix.v1.node_pb2 import ActualState
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.levels import restart_at_level
from tests.fleet.runtime import run_command
from tests.fleet.sites import Daemon, Sites
from tests.support.builders.signers import Signer


def format_signers(name: str) -> str:
    signer = {"name": name, "publicKeyPem": Signer(name).public_pem, "uses": ["SIGNER_USE_PAYLOAD"]}
    return json.dumps({"signers": [signer]})


def read_spec(fleet: Fleet, kind: str) -> Any:
    return fleet.root.ctl(f"describe {kind} global -o json").json["policy"].get("spec", {})


def test_setting_the_signers_does_not_end_enforcement(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("set supply-policy global -f -", stdin=format_signers("first"))
    ctl("set supply-policy global --gate enforce")

    ctl("set supply-policy global -f -", stdin=format_signers("second"))

    assert [signer["name"] for signer in read_spec(fleet, "supply-policy")["signers"]] == ["second"]
    assert "VERSION_NOT_VERIFIED" in ctl("create policy global/sip --version sip=1.0 --yes", code=None).err


def test_only_a_file_that_names_a_restriction_of_a_supply_policy_lifts_it(fleet: Fleet) -> None:
    restrictions = {
        "enforcement": "ENFORCEMENT_MODE_WARN",
        "closed": True,
        "requirements": ["REQUIREMENT_SBOM"],
        "minSlsaBuildLevel": 2,
        "severityLimit": "VULNERABILITY_SEVERITY_HIGH",
    }

    def set_file(content: object, options: str = "") -> Any:
        fleet.root.ctl(f"set supply-policy global -f - {options}", stdin=json.dumps(content))
        return read_spec(fleet, "supply-policy")

    set_file(restrictions | {"allowIncompleteScan": True})
    assert set_file({"spec": {}}) == restrictions
    lifted = {"closed": False, "requirements": [], "min_slsa_build_level": 0, "severityLimit": None}
    assert set_file(lifted) == {"enforcement": "ENFORCEMENT_MODE_WARN"}
    assert set_file({"closed": True}, "--unset gate") == {"closed": True}


def test_setting_an_attestation_policy_keeps_an_omitted_failure_action(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("set attestation-policy global --pin files --interval 2h --on-failure quarantine")

    ctl("set attestation-policy global --pin kernel")

    expected_spec = {"pinnedRegisters": ["kernel"], "onFailure": "FAILURE_ACTION_QUARANTINE"}
    assert read_spec(fleet, "attestation-policy") == expected_spec
    ctl("set attestation-policy global --empty-policy")
    assert not read_spec(fleet, "attestation-policy")


EXISTING = {"trunk": "sip.carrier.example", "port": 5060}


def add_configured_node(sites: Sites, controller: Controller | None = None) -> Daemon:
    node = sites.add_node("n1", controller)
    node.config_file.write_text(json.dumps(EXISTING))
    node.host.restart()
    sites.wait(10)
    return node


def read_configuration(node: Daemon) -> Any:
    return json.loads(node.config_file.read_text())


def test_a_first_declaration_erases_existing_keys_only_on_request(sites: Sites) -> None:
    node, create = add_configured_node(sites), "create policy global/logging --config sip:log=info"
    assert "existing keys port, trunk" in sites.ctl(f"{create} --dry-run").out

    sites.ctl(f"{create} --yes")
    sites.wait(30)
    assert read_configuration(node) == EXISTING
    (item,) = sites.fleet.root.attention("COMPONENT_GUARDED")
    assert "existing keys port, trunk" in item.cause
    assert "existing keys port, trunk" in sites.ctl("get drift n1").out

    sites.ctl("set policy global/logging --config-mode replace")
    sites.wait(30)
    assert read_configuration(node) == {"log": "info"}


def test_a_policy_does_not_erase_the_keys_of_a_node_that_joins_a_disconnected_zone(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent connects before its updater has inspected the component."""
    zone = sites.fleet.add_controller("zone")
    sites.ctl("create policy global/logging --config sip:log=info")
    sites.wait(3)
    sites.fleet.partition(zone)
    with monkeypatch.context() as patch:
        patch.setattr(Daemon, "run_verb", lambda *_: CallResult(1, "still booting"))
        node = sites.add_node("n1", zone)
    node.config_file.write_text(json.dumps(EXISTING))
    sites.wait(120)
    assert read_configuration(node) == EXISTING

    zone.ctl("set desired-state n1 --config sip:port=5061 --config sip:trunk=null")
    sites.wait(30)
    assert read_configuration(node) == {"log": "info", "port": 5061}


def test_a_held_revision_does_not_become_a_rollback_target(sites: Sites) -> None:
    node, strategy = add_configured_node(sites), {"maxUnavailable": 1, "soakTime": "600s"}
    sites.push("1.0", strategy, log="info")
    sites.wait(60)
    assert "existing keys port, trunk" in sites.ctl("get drift n1").out

    sites.push("1.0", strategy, log="info", trunk=EXISTING["trunk"], port=EXISTING["port"])
    sites.wait_until(lambda: "log" in read_configuration(node))
    sites.wait(30)
    sites.ctl("rollout abort global/sip --reason test")
    sites.wait(120)

    assert EXISTING.items() <= read_configuration(node).items()


def delay_first_reports(patch: pytest.MonkeyPatch) -> None:
    """Makes agents connect before they report, as they do while their inventory is being collected."""
    run = Reporter.run

    async def run_later(reporter: Reporter, stop: asyncio.Event, interval_s: float) -> None:
        with pytest.MonkeyPatch.context() as silence:
            silence.setattr(Reporter, "report_actual_state", lambda *_, **__: None)
            await asyncio.sleep(100)
        await run(reporter, stop, interval_s)

    patch.setattr(Reporter, "run", run_later)


def test_a_node_gets_no_configuration_before_its_first_report(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    sites.ctl("create policy global/logging --config sip:log=info")
    delay_first_reports(monkeypatch)
    node = sites.add_node("n1", configuration=EXISTING)
    sites.wait(150)
    assert read_configuration(node) == EXISTING
    assert "existing keys port, trunk" in sites.ctl("get drift n1").out


def test_the_report_of_replaced_hardware_is_no_evidence(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    node = sites.add_node("n1")
    sites.ctl("set domain global --drift-correction correct --yes")
    sites.ctl("create policy global/logging --config sip:log=info")
    sites.wait(30)
    node.host.stop()
    sites.ctl("set lifecycle n1 enter-maintenance --duration 1h --reason repair")
    sites.ctl("set lifecycle n1 replace-hardware --hardware-serial SX2 --reason repair")
    shutil.rmtree(node.host.data_dir)
    token = sites.fleet.root.create_token("--node", "n1")
    files = ("--config", node.host.settings_file, "--state-dir", node.host.data_dir)
    run_command(souverix_node, ("join", token, "--replace", *files))
    node.config_file.write_text(json.dumps(EXISTING))
    delay_first_reports(monkeypatch)
    node.host.start()
    sites.wait(5)
    sites.ctl("set lifecycle n1 leave-maintenance", code=None)
    sites.wait(150)
    assert read_configuration(node) == EXISTING
    assert "existing keys port, trunk" in sites.ctl("get drift n1").out


def test_a_component_that_is_added_later_keeps_its_keys(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    node = sites.add_node("n1")
    sites.ctl("create policy global/logging --config exporter:log=info --yes")
    sites.wait(10)
    delay_first_reports(monkeypatch)
    monkeypatch.setattr(Reporter, "report_new_components", lambda _: None)  # As in release 0.1.0.
    exporter = sites.add_exporter(node, configuration=EXISTING)
    sites.wait(150)
    assert read_configuration(exporter) == EXISTING


def test_a_node_that_only_stored_a_configuration_keeps_the_keys_of_its_first_component(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = sites.fleet.add_node("n1")
    sites.ctl("set domain global --drift-correction correct --yes")
    sites.ctl("create policy global/logging --config exporter:log=info --yes")
    sites.wait(10)
    daemon = Daemon("n1", sites.fleet.directory / "unused.json")
    daemon.host = host
    delay_first_reports(monkeypatch)
    exporter = sites.add_exporter(daemon, configuration=EXISTING)
    sites.wait(150)
    assert read_configuration(exporter) == EXISTING


def test_an_agent_upgrade_does_not_undo_a_local_edit_of_a_component_whose_configuration_was_once_stored(
    sites: Sites,
) -> None:
    def compute_fingerprint_of_0_1_0(state: ActualState) -> str:
        values = json.loads(compute_fingerprint(state))
        del values["components"]
        return json.dumps(values)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("souverix.node.work.reporter.compute_fingerprint", compute_fingerprint_of_0_1_0)
        patch.setattr(Reporter, "report_new_components", lambda _: None)
        daemon = Daemon("n1", sites.fleet.directory / "unused.json")
        daemon.host = sites.fleet.add_node("n1")
        sites.ctl("create policy global/logging --config exporter:log=info --yes")
        sites.wait(10)
        exporter = sites.add_exporter(daemon)
        sites.ctl("set policy global/logging --config exporter:log=warn --yes")
        sites.wait(60)
        assert read_configuration(exporter) == {"log": "warn"}
        exporter.config_file.write_text(json.dumps({"log": "debug"}))
        sites.wait(120)
        assert read_configuration(exporter) == {"log": "debug"}
        daemon.host.stop()

    daemon.host.start()
    sites.wait(60)

    assert read_configuration(exporter) == {"log": "debug"}


@pytest.mark.parametrize("outage", [(Applications, "refresh"), (Daemon, "run_verb")], ids=["unlisted", "uninspected"])
def test_an_application_keeps_its_keys_after_its_agent_has_lost_its_state(
    sites: Sites, outage: tuple[type, str]
) -> None:
    """The agent connects before the updater service has listed or inspected the application."""
    node = sites.add_node("n1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*outage, lambda *_: CallResult(1, "still booting"))
        shop = sites.add_application(node, configuration=EXISTING)
        sites.ctl("create policy global/shop --updater shop=files --version shop=1.0 --yes")
        sites.wait(10)
        sites.ctl("set policy global/shop --config shop:log=info --yes")
        sites.wait(10)
    sites.wait(90)
    assert read_configuration(shop) == EXISTING
    assert "existing keys port, trunk" in sites.ctl("get drift n1").out

    sites.ctl("set policy global/shop --config-mode replace --yes")
    sites.wait(30)
    assert read_configuration(shop) == {"log": "info"}


@pytest.mark.parametrize("command", ["set policy global/sip --config sip:port=5061 --yes", "command apply-desired n1"])
def test_a_key_that_is_added_to_an_adopted_configuration_is_drift(sites: Sites, command: str) -> None:
    """The first declaration equals the node's file, so no update ever writes it."""
    node = add_configured_node(sites)
    sites.push("1.0", None, trunk=EXISTING["trunk"], port=EXISTING["port"])
    sites.wait(40)
    node.config_file.write_text(json.dumps(EXISTING | {"debug": True}))
    node.host.restart()
    sites.wait(40)
    assert not node.restarts

    sites.ctl(command)
    sites.wait(60)

    assert read_configuration(node).keys() == EXISTING.keys()


def test_a_first_declaration_that_was_rolled_back_adopts_nothing(sites: Sites) -> None:
    node = add_configured_node(sites)
    sites.ctl("create policy global/sip --version sip=bad --config sip:log=info --config-mode replace --yes")
    sites.wait(60)
    assert node.versions == ["bad", "1.0"]

    sites.ctl("set policy global/sip --version sip=1.0 --config sip:log=warn --config-mode merge --yes")
    sites.wait(60)

    assert read_configuration(node) == EXISTING


def test_withdrawing_a_configuration_removes_only_what_a_revert_restores(sites: Sites) -> None:
    node, edited_node = sites.add_node("n1"), sites.add_node("n2")
    sites.push("1.0", None, log="info")
    sites.wait(30)
    edited_node.config_file.write_text(json.dumps(EXISTING))
    sites.wait(40)

    sites.push("1.0", None)
    sites.wait(30)
    assert (read_configuration(node), read_configuration(edited_node)) == ({}, EXISTING)

    sites.push("1.0", None, log="info")
    sites.wait(30)
    assert read_configuration(node) == {"log": "info"}


def test_a_write_is_refused_if_an_older_controller_would_erase_keys(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    node = add_configured_node(sites, zone)
    restart_at_level(sites.fleet, 1, zone)
    sites.ctl("create policy global/radio --node-tag radio --config sip:log=info --yes")

    sites.commit("1.0", None, log="info")
    for command in (f"diff -f {sites.file}", f"apply --yes -f {sites.file}"):
        plan = sites.ctl(command, code=ExitCode.FAILED).out
        assert "existing keys port, trunk" in plan
        assert "will not be updated" not in plan
    with pytest.MonkeyPatch.context() as patch:  # The zone has this build's checks, which 0.1.0 lacks.
        patch.setattr("controller.replica.writes.Writer._forward", None)
        for command in (
            "create policy global/logging --config sip:log=info --yes --allow-version-skew",
            "create policy zone/logging --config sip:log=info --yes",
            "set desired-state n1 --config sip:log=info",
            "set node n1 --tag radio",
        ):
            assert "existing keys port, trunk" in " ".join(sites.ctl(command, code=ExitCode.CONFLICT).err.split())

    sites.ctl("create policy global/logging --config sip:log=info --config-mode replace --yes")
    sites.wait(30)
    assert read_configuration(node) == {"log": "info"}


def test_diff_and_apply_list_held_components(sites: Sites) -> None:
    add_configured_node(sites)
    sites.push("1.0", None, log="info")
    sites.wait(30)

    for output in (sites.ctl("diff -f", sites.file, code=ExitCode.HIDDEN), sites.run_ci()):
        assert "! node n1: the first declared configuration of sip would erase" in output.out
        assert "the fleet matches" not in output.err

    sites.file.write_text("policy: {name: global/other}")
    sites.ctl("apply -f", sites.file)
    sites.ctl("diff -f", sites.file)
