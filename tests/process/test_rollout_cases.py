"""Rollout edge cases with real agents: consecutive rollouts, multiple components, policies and late failures.

The reported rollout status is compared with the files on the nodes.
"""

import os
import stat
import tarfile
from pathlib import Path

import pytest
import yaml

from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl
from tests.process.rollout_sites import TO_2
from tests.process.rollout_sites import federation as federation
from tests.process.rollout_sites import site as site
from tests.process.shipped_updaters import wrap_updater
from tests.process.updated_nodes import CHECK, TOP, AgentSite, Node, Rollout
from tests.support.builders.scripts import write_script
from tools.lab.waiting import eventually, wait_until

#: A rollout with this condition skips a node until its door is open.
IF_OPEN = ("--condition", "labels.door != shut")


def set_door(site: AgentSite, node: Node, door: str) -> None:
    site.ctl("set", "node", node.id, "--label", f"door={door}")


def apply_desired(site: AgentSite, node: Node) -> int:
    """Returns the exit code, when the node has answered."""
    return site.ctl.run("command", "apply-desired", node.id, "--wait").code


# Counts and verdicts.


def test_a_canary_that_fails_after_its_soak_time_stops_the_next_nodes(site: AgentSite) -> None:
    canary, other = site.add_node(), site.add_node()
    site.offer("2.0")
    site.await_reports()
    set_door(site, other, "shut")
    rollout = site.roll_out("app", *TO_2, "--wave", f"canary: id = {canary.id}", *IF_OPEN)
    rollout.wait_for_state("TAIL", succeeded=1, deferred=1)

    canary.file("bad").touch()
    rollout.wait_for_state("PAUSED", stuck=1, deferred=1)
    set_door(site, other, "open")
    rollout.wait_for_state("PAUSED", stuck=1, ready=1)
    rollout.wait_for_explanation("UNSAFE", {canary.id: "stuck", other.id: "ready"})
    assert (canary.runs(), other.starts()) == ("app 2.0", [])


def test_offline_node_receives_both_component_rollouts_on_reconnect(site: AgentSite) -> None:
    present, absent = site.add_node("app", "modem"), site.add_node("app", "modem")
    site.offer("2.0")
    site.offer("3.1", "modem")
    site.await_reports()
    site.take_offline(absent)
    app = site.roll_out("app", *TO_2)
    app.wait_for_state("TAIL", succeeded=1, deferred=1)
    modem = site.roll_out("modem", "--version", "modem=3.1")
    for rollout in (modem, app):
        rollout.wait_for_state("TAIL", succeeded=1, deferred=1)
        assert absent.id in rollout.do("status")

    absent.start()
    for rollout in (modem, app):
        rollout.wait_for_state("COMPLETED", succeeded=2)
        rollout.wait_for_explanation("SAFE")
    for node in (present, absent):
        assert (node.runs(), node.runs("modem")) == ("app 2.0", "modem 3.1")


def test_failed_node_is_listed_and_retried_on_request(site: AgentSite) -> None:
    lucky = site.add_node()
    unlucky = site.add_node(check="test ! -e ../outage || grep -q 1.0 current/what")
    (unlucky.directory / "outage").touch()
    site.offer("2.0")
    site.await_reports()
    rollout = site.roll_out("app", *TO_2, "--max-failures", "1")
    rollout.wait_for_state("COMPLETED", succeeded=1, failed=1)
    rollout.wait_for_explanation("SAFE", {unlucky.id: "failed"})
    assert (lucky.runs(), unlucky.runs()) == ("app 2.0", "app 1.0")

    (unlucky.directory / "outage").unlink()
    rollout.do("retry")
    rollout.wait_for_state("COMPLETED", succeeded=1, unchanged=1)
    rollout.wait_for_explanation("SAFE")
    assert (lucky.starts(), unlucky.starts()) == (["app 2.0"], ["app 2.0", "app 1.0", "app 2.0"])


def test_version_without_content_produces_a_warning_and_an_explanation(site: AgentSite) -> None:
    node = site.add_node()
    site.offer("2.0")
    site.await_reports()
    plan = ("create", "policy", f"{site.domain}/typo", "--dry-run", "--version")
    assert "no artifact" not in site.ctl(*plan, "2.0").out
    assert "no artifact is registered for app 2.0.0" in site.ctl(*plan, "2.0.0").out

    rollout = site.roll_out("typo", "--version", "app=2.0.0")
    wait_until(lambda: "no archive is available" in rollout.do("status"), "the node's reason")
    rollout.wait_for_explanation("WAIT", {node.id: "updating"})
    assert (node.runs(), node.starts()) == ("app 1.0", [])


def test_an_aborted_revision_cannot_be_resumed(site: AgentSite) -> None:
    node = site.add_node()
    site.offer("2.0")
    site.await_reports()
    set_door(site, node, "shut")
    rollout = site.roll_out("app", *TO_2, *IF_OPEN)
    rollout.do("abort")
    rejection = site.ctl.run("rollout", "resume", rollout.name)
    assert rejection.code
    assert "abort" in rejection.err

    set_door(site, node, "open")
    site.run_job("restart", "restart app").wait_for_state("COMPLETED", succeeded=1)
    assert rollout.status()[0] == "ABORTED"
    assert node.starts() == ["app 1.0"]


def test_a_node_that_moves_does_not_run_a_script_again(site: AgentSite, tmp_path: Path) -> None:
    runs, settings = tmp_path / "runs", f'scripts.directories = ["{tmp_path}/scripts"]\n'
    for name in ("first", "second"):
        write_script(tmp_path / "scripts", name, f"echo {name} >> {runs}")
    node, shop = site.add_node(settings=settings), f"{site.domain}-shop"
    site.ctl("create", "domain", shop, "--parent", site.domain)
    site.await_reports()
    first = site.run_job("first", "run-script first")
    first.wait_for_state("COMPLETED", succeeded=1)

    site.ctl("set", "placement", node.id, "--domain", shop)
    site.run_job("second", "run-script second").wait_for_state("COMPLETED", succeeded=1)
    first.wait_for_state("COMPLETED", succeeded=1)
    assert runs.read_text().split() == ["first", "second"]


# Several sources.


def test_rollout_of_one_value_preserves_node_specific_values_and_secrets(site: AgentSite, tmp_path: Path) -> None:
    node = site.add_node()
    site.await_reports()
    (tmp_path / "password").write_text("open sesame")
    site.roll_out("app", "--config", "app:level=notice").wait_for_state("COMPLETED", succeeded=1)
    values = ("--config", "app:town=lisbon")
    site.ctl("set", "desired-state", node.id, *values, f"--secret=password={tmp_path}/password")
    assert apply_desired(site, node) == 0
    own = {"town": "lisbon", "level": "notice", "password": "open sesame"}
    assert node.configuration() == own
    declared = site.ctl("get", "node", node.id, "-o", "json").json["node"]["desiredState"]

    rollout = site.roll_out("app", "--config", "app:level=warning")
    rollout.wait_for_state("COMPLETED", succeeded=1)
    assert node.configuration() == own | {"level": "warning"}
    assert site.ctl("get", "node", node.id, "-o", "json").json["node"]["desiredState"] == declared

    rollout.undo().wait_for_state("COMPLETED", succeeded=1)
    assert node.configuration() == own


def test_deleting_a_policy_does_not_restart_a_component_with_leftover_values(site: AgentSite) -> None:
    node = site.add_node()
    site.await_reports()
    base = site.roll_out("app", "--version", "app=1.0", "--config", "app:password=sesame")
    base.wait_for_state("COMPLETED", succeeded=1)
    tuning = site.roll_out("tuning", "--config", "app:expires=300")
    tuning.wait_for_state("COMPLETED", succeeded=1)

    site.ctl("delete", "policy", base.name)
    base.wait_for_state("BLOCKED")
    apply_desired(site, node)
    assert node.configuration() == {"password": "sesame", "expires": 300}
    assert len(node.starts()) == 2


# Rollbacks.


def test_undo_does_not_roll_back_an_irreversible_release(site: AgentSite) -> None:
    node = site.add_node()
    site.offer("2.0", "app", "--irreversible-reason", "it migrates the database")
    site.adopt()
    rollout = site.roll_out("app", *TO_2)
    rollout.wait_for_state("COMPLETED", succeeded=1)

    rollout.undo().wait_for_state("BLOCKED", blocked=1)
    assert "it migrates the database" in rollout.do("status")
    apply_desired(site, node)
    assert node.starts() == ["app 2.0"]


def test_rename_does_not_roll_back_an_irreversible_release(site: AgentSite, tmp_path: Path) -> None:
    def apply(name: str, version: str) -> str:
        spec = {"components": {"app": {"targetVersion": version}}, "priority": 1, "strategy": {"soakTime": "1s"}}
        policy = {"policy": {"name": f"{site.domain}/{name}", "spec": spec}}
        (file := tmp_path / "fleet.yaml").write_text(yaml.safe_dump_all([{"owner": "ops"}, policy]))
        return site.ctl("apply", "--prune", "--yes", "-f", file).out

    def rename(old: str, new: str, version: str) -> str:
        plan = apply(new, version)
        site.ctl("wait", "rollout", f"{site.domain}/{new}", "--for", "complete=true")
        apply(new, version)
        site.ctl("wait", "rollout", f"{site.domain}/{old}", "--for", "complete=true")
        assert site.ctl.run("get", "policy", f"{site.domain}/{old}").code == ExitCode.NOT_FOUND
        return plan

    node = site.add_node()
    site.offer("2.0", "app", "--irreversible-reason", "it migrates the database")
    site.adopt()
    apply("a", "2.0")
    Rollout(site.ctl, f"{site.domain}/a").wait_for_state("COMPLETED", succeeded=1)

    assert "warning" not in rename("a", "b", "2.0")
    # This file comes from a branch that predates the upgrade.
    assert "it migrates the database" in rename("b", "c", "1.0")
    apply_desired(site, node)
    assert node.starts() == ["app 2.0"]


def test_offline_and_new_nodes_do_not_receive_an_undone_version(site: AgentSite) -> None:
    present, absent = site.add_node(), site.add_node()
    site.offer("2.0")
    site.adopt()
    site.take_offline(absent)
    rollout = site.roll_out("app", *TO_2)
    rollout.wait_for_state("TAIL", succeeded=1, deferred=1)
    assert present.runs() == "app 2.0"
    undo = rollout.undo()
    undo.wait_for_state("COMPLETED", succeeded=1, unchanged=1)
    assert present.runs() == "app 1.0"

    absent.start()
    new = site.add_node()
    site.await_reports()
    # By then, every rollout has processed each node.
    site.run_job("restart", "restart app").wait_for_state("COMPLETED", succeeded=3)
    assert absent.starts() == new.starts() == ["app 1.0"]
    undo.wait_for_explanation("SAFE")


def test_an_undo_restores_an_old_revision_despite_later_revisions_and_jobs(site: AgentSite) -> None:
    node = site.add_node()
    for version in ("1.0", "2.0", "3.0"):
        site.offer(version)
    site.adopt()
    rollout = site.roll_out("app", *TO_2)
    rollout.wait_for_state("COMPLETED", succeeded=1)
    site.ctl("set", "policy", rollout.name, "--version", "app=3.0")
    node.wait_for_version("3.0")
    rollout.wait_for_state("COMPLETED", succeeded=1)
    site.run_job("restart", "restart app").wait_for_state("COMPLETED", succeeded=1)

    rollout.do("undo", "--to-revision", rollout.revisions()[-1])
    rollout.wait_for_state("COMPLETED", succeeded=1)
    rollout.wait_for_explanation("SAFE")
    assert node.starts() == ["app 2.0", "app 3.0", "app 3.0", "app 1.0"]


def test_soak_failure_rolls_back_to_the_preinstalled_release(site: AgentSite) -> None:
    node = site.add_node()
    site.offer("2.0")
    site.await_reports()
    rollout = site.roll_out("app", *TO_2, soak_time="10m")
    rollout.wait_for_state("RUNNING", soaking=1)
    assert node.runs() == "app 2.0"

    node.file("bad").touch()
    rollout.wait_for_state("PAUSED", failed=1)
    rollout.wait_for_explanation("UNSAFE", {node.id: "failed"})
    assert node.starts() == ["app 2.0", "app 1.0"]


def test_components_update_in_order_and_roll_back_together(site: AgentSite) -> None:
    node = site.add_node("app", "db")
    site.offer("2.0", bad="")
    site.offer("2.1", "db")
    site.await_reports()
    order = ("--component-order", "db", "--component-order", "app")
    rollout = site.roll_out("both", *TO_2, "--version", "db=2.1", *order)
    rollout.wait_for_state("PAUSED", failed=1)
    assert node.starts() == ["db 2.1", "app 2.0", "app 1.0", "db 1.0"]
    assert "app" in rollout.wait_for_explanation("UNSAFE", {node.id: "failed"})[node.id]


def test_a_command_during_a_failing_update_does_not_install_the_bad_version_again(site: AgentSite) -> None:
    # The update stays open until the agent has the command.
    log = f"../../agent-{site.domain}-1.log"
    waiting = f"until {CHECK} || grep -q command_accepted {log}; do sleep 0.1; done"
    node = site.add_node(check=f"{waiting}; {CHECK}")
    site.offer("2.0", bad="")
    site.await_reports()
    rollout = site.roll_out("app", *TO_2)
    node.wait_for_version("2.0")
    apply_desired(site, node)
    rollout.wait_for_state("PAUSED", failed=1)
    apply_desired(site, node)
    assert node.starts() == ["app 2.0", "app 1.0"]


def test_already_degraded_component_accepts_a_good_version(site: AgentSite) -> None:
    node = site.add_node(check="echo one of three peers is down; exit 75")
    site.offer("2.0")
    site.await_nodes("health = DEGRADED AND version = 1.0", node)
    rollout = site.roll_out("app", *TO_2)
    rollout.wait_for_state("COMPLETED", succeeded=1)
    assert node.starts() == ["app 2.0"]
    site.await_nodes("health = DEGRADED AND version = 2.0", node)


def test_phase_timeline_and_last_good_state_follow_real_updates(site: AgentSite) -> None:
    node = site.add_node("app", "modem")
    site.offer("2.0")
    site.offer("3.0")
    site.await_nodes("phase = ACTIVE AND health = OK", node)

    def good() -> tuple[list[str], bool]:
        found = site.ctl("get", "node", node.id, "-o", "json").json["node"]["lastKnownGood"]
        return [component["version"] for component in found["components"]], found.get("isLastReport", False)

    def states(kind: str) -> list[str]:
        reply = site.ctl("get", "events", "--domain", site.domain, "--kind", kind, "-o", "json")
        return [event["state"] for event in reversed(reply.json["events"])]

    site.roll_out("app", *TO_2).wait_for_state("COMPLETED", succeeded=1)

    @eventually
    def _() -> None:
        assert good() == (["2.0", "1.0"], True)
        assert states("drift")[-2:] == ["DRIFTING", "IN_SPEC"]

    active = ("--condition", "phase = ACTIVE")
    rollout = site.roll_out("app", "--version", "app=3.0", *active, soak_time="10m")
    rollout.wait_for_state("RUNNING", soaking=1)
    site.await_nodes("phase = UPDATING AND version = 3.0", node)
    site.take_offline(node)
    node.start()
    site.await_nodes("phase = UPDATING AND mode = LIVE AND health = OK", node)
    assert good() == (["2.0", "1.0"], False)

    node.file("bad").touch()
    site.await_nodes("phase = DEGRADED AND version = 2.0", node)

    @eventually
    def _() -> None:
        # The number of drift changes depends on timing, so the first update may not be among the last ten events.
        described = site.ctl("describe", "node", node.id, "--events", "100").out
        assert "last known good: app 2.0, modem 1.0" in described
        assert "app from 1.0 to 2.0" in described

    site.ctl("set", "lifecycle", node.id, "recover")

    @eventually
    def _() -> None:
        assert states("update") == ["STARTED", "SUCCEEDED", "STARTED", "ROLLED_BACK"]
        assert states("phase")[-4:] == ["ACTIVE", "UPDATING", "DEGRADED", "ACTIVE"]


# Content and approval.


def test_later_nodes_get_only_the_content_that_the_canary_tested(site: AgentSite) -> None:
    canary, other = site.add_node(), site.add_node()
    site.offer("2.0")
    site.await_reports()
    set_door(site, other, "shut")
    rollout = site.roll_out("app", *TO_2, "--wave", f"canary: id = {canary.id}", *IF_OPEN)
    rollout.wait_for_state("TAIL", succeeded=1, deferred=1)

    site.ctl("delete", "artifact", f"{site.domain}/app-2-0", "--force")
    with pytest.raises(AssertionError, match="releases are immutable"):
        site.offer("2.0", what="untested")
    site.offer("2.0")
    set_door(site, other, "open")
    rollout.wait_for_state("COMPLETED", succeeded=2)
    assert canary.starts() == other.starts() == ["app 2.0"]


def test_node_receives_the_correct_component_content_and_corruption_is_repaired(site: AgentSite) -> None:
    node = site.add_node("till")
    for component in ("printer", "till", "weighing"):
        site.offer("2.0", component)
    site.ctl("set", "domain", site.domain, "--drift-correction", "correct")
    site.await_reports()
    rollout = site.roll_out("app", "--version", "2.0")
    rollout.wait_for_state("COMPLETED", succeeded=1)
    assert node.runs("till") == "till 2.0"

    node.file("what", "till").write_text("changed by hand")
    node.wait_for_version("2.0", "till")
    rollout.wait_for_state("COMPLETED", succeeded=1)


def test_approval_covers_only_the_nodes_selected_at_the_time(site: AgentSite) -> None:
    first, second = site.add_node(), site.add_node()
    site.offer("2.0")
    site.await_reports()
    site.ctl("set", "node", first.id, "--tag", "trial")
    rollout = site.roll_out("app", *TO_2, "--node-tag", "trial", "--needs-approval")
    at_bob = Rollout(Ctl.at(site.federation, TOP.domain, "bob"), rollout.name)
    at_bob.do("approve")
    rollout.wait_for_state("COMPLETED", succeeded=1)

    site.ctl("set", "policy", rollout.name, "--unset", "node-tag")
    assert site.ctl.run("rollout", "approve", rollout.name).code
    rollout.wait_for_state("WAITING", succeeded=1)
    assert (first.starts(), second.starts()) == (["app 2.0"], [])
    at_bob.do("approve")
    rollout.wait_for_state("COMPLETED", succeeded=1, unchanged=1)
    assert first.starts() == second.starts() == ["app 2.0"]


# Archives and packages.


def test_unusual_archive_modes_neither_block_updates_nor_grant_privileges(site: AgentSite) -> None:
    without_root = ("unshare", "--map-user=65534", "--map-group=65534") * (os.geteuid() == 0)
    node = site.add_node(updater=wrap_updater(site, "files", *without_root))
    site.await_reports()
    modes = {"./": 0o700, "lib/": 0o555, "lib/helper": 0o4755, "open": 0o666}
    for major in "234":
        with tarfile.open(archive := site.pack(f"{major}.0"), "a") as packed:
            for name, mode in modes.items():
                entry = tarfile.TarInfo(name)
                entry.mode, entry.type = mode, tarfile.DIRTYPE if name[-1] == "/" else entry.type
                packed.addfile(entry)
        site.publish(archive, f"{major}.0")
        site.roll_out("app", "--version", f"app={major}.0").wait_for_state("COMPLETED", succeeded=1)
    assert node.runs() == "app 4.0"
    assert [stat.S_IMODE(node.file(name).stat().st_mode) for name in modes] == [0o755] * 3 + [0o644]
    wait_until(lambda: not (node.directory / "app/releases/2.0").exists(), "2.0 is removed")
