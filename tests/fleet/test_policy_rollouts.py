"""Policies decide what nodes run, and rollouts only decide when. These tests edit one file and apply it."""

from typing import Any

import pytest
import yaml

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.node_config import config_file, delivered_config
from tests.fleet.runtime import Host, Output

SOAK_TIME_S = 10
STRATEGY = {"waves": [{"name": "canary", "nodeFilter": "id = n1"}], "soakTime": f"{SOAK_TIME_S}s"}


class Repository:
    """A file that owns one staged policy for the component `app`."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.ctl = fleet, fleet.root.ctl
        self.file = fleet.directory / "fleet.yaml"

    def commit(self, configuration: dict[str, Any], name: str = "sip", **spec: Any) -> None:
        spec = {"components": {"app": {"configuration": configuration}}, "strategy": STRATEGY} | spec
        policy = {"policy": {"name": f"global/{name}", "spec": spec}}
        self.file.write_text(yaml.safe_dump_all([{"owner": "voice"}, policy]))

    def replace(self, old: str, new: str) -> None:
        self.file.write_text(self.file.read_text().replace(old, new))

    def diff(self, code: int = ExitCode.DIFFERENT) -> str:
        return self.ctl("diff --prune -f", self.file, code=code).out

    def apply(self, code: int = ExitCode.OK) -> Output:
        return self.ctl("apply --prune --yes -f", self.file, code=code)

    def roll_out(self, name: str = "sip") -> None:
        self.apply()
        self.await_completion(name)

    def await_completion(self, name: str = "sip") -> None:
        self.fleet.advance(seconds=4 * SOAK_TIME_S)
        assert "COMPLETED" in self.ctl(f"rollout status global/{name}").out

    def revisions(self) -> list[str]:
        return [revision["id"] for revision in self.ctl("rollout history global/sip -o json").json["revisions"]]


@pytest.fixture
def nodes(fleet: Fleet) -> list[Host]:
    return [fleet.add_node("n1"), fleet.add_node("n2")]


@pytest.fixture
def repository(fleet: Fleet, nodes: list[Host]) -> Repository:
    """A repository whose first revision runs on the canary n1 and on n2."""
    repository = Repository(fleet)
    repository.commit({"expires": 600})
    repository.roll_out()
    return repository


def expiries(nodes: list[Host]) -> list[int]:
    return [delivered_config(node)["expires"] for node in nodes]


def write_times(nodes: list[Host]) -> list[int]:
    return [config_file(node).stat().st_mtime_ns for node in nodes]


def test_a_late_node_and_the_export_have_the_rotated_password(
    fleet: Fleet, repository: Repository, nodes: list[Host]
) -> None:
    for password in ("leaked", "fresh"):
        repository.commit({"password": "PASSWORD"})
        repository.replace("PASSWORD", f"!secret {password}")
        repository.ctl("create secrets -f", repository.file)
        assert "replaced secret" not in repository.diff()
        repository.roll_out()
    refusal = repository.ctl("rollout undo global/sip --yes", code=None).err
    assert "would restore the replaced secret app:password" in refusal
    plan = repository.ctl("rollout undo global/sip --dry-run --to-revision", repository.revisions()[1]).out
    assert "restores a replaced secret: app:password" in plan

    nodes.append(fleet.add_node("late"))
    fleet.advance(seconds=5)
    assert [delivered_config(node) for node in nodes] == [{"password": "fresh"}] * 3

    repository.ctl("export", fleet.directory / "export")
    exported = yaml.safe_load((fleet.directory / "export/global/policies/sip.yaml").read_text())
    _, committed = yaml.safe_load_all(repository.file.read_text())
    assert exported["policy"]["spec"] == committed["policy"]["spec"]
    assert repository.diff(ExitCode.OK) == ""


def test_diff_plans_the_revert_of_a_manual_change(repository: Repository, nodes: list[Host]) -> None:
    changed = repository.ctl("set policy global/sip --config app:expires=300")
    assert "this policy is managed by files owned by voice" in changed.err
    assert "COMPLETED" in repository.ctl("rollout status global/sip --watch").out
    assert expiries(nodes) == [300, 300]

    assert "cannot apply: spec.components.app.configuration.expires was" in repository.diff()
    plan = repository.ctl("diff --take-over -f", repository.file, code=ExitCode.DIFFERENT).out
    assert plan.splitlines() == [
        "~ policy global/sip",
        "    spec.components.app.configuration.expires: 300 → 600",
        "    plan: updates 2 nodes (duration unknown)",
        "      wave 1 (canary): 1 node",
        "      wave 2: 1 node",
    ]
    assert "plan: updates 2 nodes" in repository.ctl("rollout undo global/sip --dry-run").out
    assert "this policy is managed by files owned by voice" in repository.ctl("rollout undo global/sip").err
    repository.await_completion()
    assert expiries(nodes) == [600, 600]
    assert repository.diff(ExitCode.OK) == ""


def test_a_revert_removes_the_fields_that_the_commit_added(repository: Repository, nodes: list[Host]) -> None:
    repository.commit({"expires": 600, "debug": True}, enforced=True)
    repository.roll_out()
    assert delivered_config(nodes[1])["debug"]

    repository.commit({"expires": 600})
    assert "spec.enforced: true → false" in repository.diff()
    repository.roll_out()
    assert "enforced" not in repository.ctl("get policy global/sip -o yaml").out
    assert delivered_config(nodes[1]) == {"expires": 600}


def test_an_edit_during_a_rollout_starts_with_the_canary(
    fleet: Fleet, repository: Repository, nodes: list[Host]
) -> None:
    for expires in (300, 200):
        repository.commit({"expires": expires})
        repository.apply()
        fleet.advance(seconds=SOAK_TIME_S - 2)
        assert expiries(nodes) == [expires, 600]
        status = repository.ctl("rollout status global/sip -o json").json
        assert status["advice"] == "ADVICE_WAIT"
        assert status["reasons"] == ["canary: waiting for the first node to update and soak"]
        assert "is RUNNING" in repository.diff(ExitCode.OK)
    repository.await_completion()
    assert expiries(nodes) == [200, 200]


def test_a_percentage_that_selects_no_node_still_has_a_canary(
    fleet: Fleet, repository: Repository, nodes: list[Host]
) -> None:
    repository.commit({"expires": 300}, strategy=STRATEGY | {"waves": [{"percent": 1}]})
    assert "wave 1: 1 node" in repository.apply().out
    fleet.advance(seconds=SOAK_TIME_S - 2)
    assert sorted(expiries(nodes)) == [300, 600]
    repository.await_completion()


def test_apply_does_not_restart_an_aborted_rollout(fleet: Fleet, repository: Repository, nodes: list[Host]) -> None:
    repository.commit({"expires": 300})
    repository.apply()
    fleet.advance(seconds=5)
    assert expiries(nodes) == [300, 600]
    repository.ctl("rollout pause global/sip")
    assert "is PAUSED" in repository.diff(ExitCode.STOPPED)
    assert "(paused)" in repository.ctl("get policies").out
    repository.ctl("rollout abort global/sip")
    watched = repository.ctl("rollout status global/sip --watch", code=ExitCode.STOPPED)
    assert "ABORTED" in watched.out
    assert expiries(nodes) == [600, 600]

    assert "policy global/sip: degraded" in repository.apply().out
    assert "degraded" in repository.diff(ExitCode.STOPPED)
    assert "(degraded)" in repository.ctl("get policies").out
    repository.commit({"expires": 300}, displayName="SIP")
    assert "remains aborted" in repository.apply().out
    assert len(repository.revisions()) == 2

    repository.ctl("rollout retry global/sip")
    repository.await_completion()
    assert expiries(nodes) == [300, 300]


def test_nodes_are_listed_as_out_of_date_after_an_abort(repository: Repository) -> None:
    assert "OUT_OF_DATE" not in repository.ctl("get nodes").out
    repository.commit({"expires": 300})
    repository.apply()
    repository.ctl("rollout abort global/sip")
    repository.ctl("rollout status global/sip --watch", code=ExitCode.STOPPED)
    assert repository.ctl("get nodes").out.count("OUT_OF_DATE") == 2


def test_the_plan_of_a_rename_lists_only_different_values_as_overridden(repository: Repository) -> None:
    repository.commit({"expires": 600, "port": 1}, priority=1)
    repository.roll_out()
    repository.commit({"expires": 600, "port": 2}, "registrar")
    (overridden,) = (line for line in repository.diff().splitlines() if "overridden" in line)
    assert "configuration.port on 2 nodes" in overridden


def test_status_suggests_the_job_option_only_if_the_job_exists(fleet: Fleet) -> None:
    status = "rollout status global/restart"
    assert "--job" not in fleet.root.ctl(status, code=ExitCode.NOT_FOUND).err
    fleet.root.ctl("create job global/restart --action restart --yes")
    assert "add --job" in fleet.root.ctl(status, code=ExitCode.NOT_FOUND).err


def test_an_export_with_an_undeclared_component_in_its_order_applies(fleet: Fleet) -> None:
    ctl, export = fleet.root.ctl, fleet.directory / "export"
    ctl("create policy global/sip --version app=1 --yes")
    edited = ctl("set policy global/sip --version db=1 --component-order db --yes")
    assert "componentOrder" not in edited.err
    ctl("rollout undo global/sip --yes")
    ctl("export", export)
    ctl("delete policy global/sip --yes")
    assert "warning: componentOrder lists db," in ctl("apply --yes -f", export).out


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_prune_waits_for_a_policy_that_is_dropping_the_component(fleet: Fleet, is_deleted: bool) -> None:
    repository, ctl = Repository(fleet), fleet.root.ctl
    ctl("create policy global/old --config db:port=1")
    ctl("set policy global/old --config app:expires=1")
    repository.commit({"expires": 600}, strategy=None)
    repository.apply()
    ctl("set policy global/old --soak-time 1s")
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=5)
    fleet.partition(zone)
    first = ctl("rollout history global/old -o json").json["revisions"][-1]["id"]
    ctl("delete policy" if is_deleted else f"rollout undo --to-revision {first}", "global/old")

    repository.commit({}, "unrelated", components=None, strategy=None)
    applied = repository.apply()
    assert "waiting to prune until global/old is complete" in applied.err
    assert "plan: unknown" not in applied.out

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "1 change applied" in repository.apply().err


def test_a_prune_waits_for_a_pending_edit_that_drops_the_component(fleet: Fleet) -> None:
    repository = Repository(fleet)
    repository.commit({"expires": 600}, strategy=None)
    repository.apply()
    repository.ctl("create policy global/old --config app:expires=1")
    repository.ctl("label policy global/old souverix/owner=voice")
    repository.commit({}, "old", components=None)
    assert "waiting to prune until global/old is complete" in repository.diff()


@pytest.mark.parametrize(
    ("name", "spec"), [("trial", {}), ("hotfix", {"priority": 1}), ("hotfix", {"priority": -1, "enforced": True})]
)
def test_pruning_two_policies_does_not_activate_the_lower_priority_policy(
    repository: Repository, nodes: list[Host], name: str, spec: dict[str, Any]
) -> None:
    repository.commit({"expires": 300}, name, **spec)
    repository.ctl("apply --yes -f", repository.file)
    repository.await_completion(name)
    repository.commit({"expires": 600}, strategy=STRATEGY | {"needsApproval": True})
    repository.ctl("apply --yes -f", repository.file)
    before = write_times(nodes)

    repository.commit({}, "unrelated", components=None, strategy=None)
    plan = repository.diff()
    for _ in range(2):
        applied = repository.apply()
        repository.fleet.advance(seconds=4 * SOAK_TIME_S)
        assert expiries(nodes) == [300, 300]
        assert "waiting to prune until global/sip is complete" in applied.err
    assert "updates 2 nodes" not in plan
    assert "waiting to prune until global/sip is complete" in plan

    approver = repository.fleet.add_user("anna", "domain-admin")
    repository.ctl("rollout approve global/sip", user=approver)
    repository.await_completion()
    repository.roll_out(name)
    assert repository.diff(ExitCode.OK) == ""
    assert write_times(nodes) == before


def add_overriding_policy(repository: Repository, **strategy: Any) -> None:
    """Overrides the policy `sip` with `hotfix`, and then lowers the priority of `hotfix` with the given strategy."""
    repository.commit({"expires": 300}, "hotfix", priority=1)
    repository.ctl("apply --yes -f", repository.file)
    repository.await_completion("hotfix")
    repository.commit({"expires": 300}, "hotfix", priority=-1, strategy=STRATEGY | strategy)
    repository.ctl("apply --yes -f", repository.file)
    repository.commit({}, "unrelated", components=None, strategy=None)


def test_a_retry_says_that_its_revision_needs_approval(repository: Repository) -> None:
    assert "approve" not in repository.ctl("rollout retry global/sip").err
    repository.ctl("set domain global --requires-approval --yes")
    assert "souverixctl rollout approve global/sip" in repository.ctl("rollout retry global/sip").err


def test_prunes_ignore_a_precedence_that_awaits_approval(repository: Repository, nodes: list[Host]) -> None:
    add_overriding_policy(repository, needsApproval=True)
    assert "global/hotfix: waiting to prune until global/sip is complete" in repository.apply().err
    repository.await_completion()
    assert expiries(nodes) == [300, 300]


def test_prunes_wait_for_a_change_of_precedence_to_roll_out(repository: Repository, nodes: list[Host]) -> None:
    add_overriding_policy(repository, condition="id = n1")
    repository.fleet.advance(seconds=4 * SOAK_TIME_S)
    assert expiries(nodes) == [600, 300]

    assert repository.diff().count("waiting to prune until global/hotfix is complete") == 2
    assert repository.apply().err.count("waiting to prune until global/hotfix is complete") == 2

    repository.ctl("set policy global/hotfix --condition 'id != none' --yes")
    repository.await_completion("hotfix")
    before = write_times(nodes)
    repository.ctl("apply --prune --take-over --yes -f", repository.file)
    repository.await_completion("hotfix")
    repository.roll_out()
    assert repository.diff(ExitCode.OK) == ""
    assert write_times(nodes) == before


@pytest.mark.parametrize(("is_enforced", "lower", "higher"), [(False, "global", "cell"), (True, "cell", "global")])
def test_prunes_are_ordered_across_domains(fleet: Fleet, is_enforced: bool, lower: str, higher: str) -> None:
    repository = Repository(fleet)
    repository.ctl("create domain cell --parent global")
    for domain, strategy in ((lower, {"needsApproval": True}), (higher, None)):
        repository.commit({"domain": domain}, enforced=is_enforced, strategy=strategy)
        repository.replace("global/sip", f"{domain}/sip")
        repository.ctl("apply --yes -f", repository.file)
    repository.ctl(f"rollout approve {lower}/sip", user=fleet.add_user("anna", "domain-admin"))
    fleet.advance(seconds=5)

    repository.commit({}, "unrelated", components=None, strategy=None)

    for _ in range(2):
        assert f"waiting to prune until {lower}/sip is complete" in repository.diff()
        assert f"{higher}/sip: waiting to prune until {lower}/sip is complete" in repository.apply().err


def test_a_patch_of_a_disconnected_zone_is_obsolete_if_upstream_was_ahead(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create policy global/sip --version sip=1.0")
    fleet.advance(seconds=5)
    fleet.partition(zone)
    root.ctl("set policy global/sip --version sip=1.2 --yes")
    fleet.advance(seconds=5)
    zone.ctl("create policy zone/fix --version sip=1.1 --yes")
    assert "ZONE_PATCH_OBSOLETE" not in zone.ctl("get attention -o json").out

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "ZONE_PATCH_OBSOLETE" in zone.ctl("get attention -o json").out


def test_zone_applies_the_failure_action_without_its_master_of_record(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    canary, _ = fleet.add_node("n1", zone), fleet.add_node("n2", zone)
    root.ctl("federation transfer-authority zone --reason drill --wait --to", root.id)
    repository = Repository(fleet)
    repository.commit({"expires": 600}, strategy=STRATEGY | {"nodeTimeout": "15s"})
    repository.apply()
    fleet.advance(seconds=SOAK_TIME_S - 2)
    assert "wave 2 has not started" in root.ctl("get drift n2").out

    fleet.partition(zone)
    canary.stop()
    fleet.advance(seconds=40)
    assert "is paused" in zone.ctl("get drift n2").out
    assert "domain zone is disconnected" in root.ctl("get drift n2").out

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "PAUSED" in root.ctl("get rollouts").out


def test_diff_warns_that_removing_the_strategy_releases_an_aborted_revision(repository: Repository) -> None:
    repository.commit({"expires": 300})
    repository.apply()
    repository.ctl("rollout abort global/sip")
    repository.fleet.advance(seconds=2 * SOAK_TIME_S)
    repository.commit({"expires": 300}, strategy=None)
    plan = repository.diff()
    assert "has not finished rolling out" in plan
    assert "2 nodes at once" in plan


def test_a_rename_waits_for_a_disconnected_zone_and_restarts_nothing(
    fleet: Fleet, repository: Repository, nodes: list[Host]
) -> None:
    zone = fleet.add_controller("zone")
    nodes.append(fleet.add_node("far", zone))
    repository.await_completion()
    before = write_times(nodes)
    fleet.partition(zone)

    repository.replace("global/sip", "global/registrar")
    for _ in range(2):
        assert "waiting to prune until global/registrar is complete" in repository.apply().err
        fleet.advance(seconds=4 * SOAK_TIME_S)
    assert "waiting to prune" in repository.diff()

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    repository.roll_out("registrar")
    assert repository.ctl("get policies -o name").out == "domains/global/policies/registrar\n"
    assert repository.diff(ExitCode.OK) == ""
    assert write_times(nodes) == before


@pytest.mark.parametrize("spec", [{}, {"components": None, "constraints": {"minBatteryPct": 30}}])
def test_an_unstaged_policy_is_renamed_in_one_apply_unless_the_creation_fails(
    fleet: Fleet, spec: dict[str, Any]
) -> None:
    repository = Repository(fleet)
    repository.commit({"expires": 600}, strategy=None, **spec)
    repository.apply()
    repository.ctl("create policy global/taken --config app:expires=1")
    repository.ctl("label policy global/taken souverix/owner=others")

    repository.replace("global/sip", "global/taken")
    assert "global/sip: not pruned, because another change is refused" in repository.apply(ExitCode.FAILED).err
    repository.replace("global/taken", "global/registrar")
    assert "2 changes applied" in repository.apply().err
    assert repository.diff(ExitCode.OK) == ""


def test_deleting_a_policy_leaves_its_component_unchanged(repository: Repository, nodes: list[Host]) -> None:
    repository.commit({"expires": 300, "realm": "voice"})
    repository.roll_out()
    before = write_times(nodes)
    repository.ctl("delete policy global/sip")
    repository.await_completion()
    assert write_times(nodes) == before
    assert "(deleted)" in repository.ctl("rollout history global/sip").out


def test_an_invalid_policy_is_rejected_before_anything_changes(fleet: Fleet) -> None:
    repository = Repository(fleet)
    repository.commit({"expires": 600}, strategy={"onFailure": "ignore"})
    repository.replace("owner: voice", "owner: voice\n---\nnode: {name: n1, domain: global}")
    error = repository.apply(ExitCode.USAGE).err
    assert "policy global/sip is invalid" in error
    assert "spec.strategy.on_failure" in error
    assert fleet.root.node_ids() == []


def test_a_viewer_gets_the_plan(fleet: Fleet, repository: Repository) -> None:
    repository.commit({"expires": 300})
    viewer = fleet.add_user("vera", "viewer")
    shown = repository.ctl("diff --thorough -f", repository.file, user=viewer, code=ExitCode.DIFFERENT)
    assert "plan: updates 2 nodes" in shown.out


def test_the_plan_of_a_rename_shows_what_the_prune_changes(
    fleet: Fleet, repository: Repository, nodes: list[Host]
) -> None:
    repository.replace("global/sip", "global/registrar")
    assert repository.diff().count("plan: updates no node") == 2

    # The old name wins the priority tie, so the new value takes effect only with the prune.
    repository.replace("600", "300")
    creation, deletion = repository.diff().split("- policy global/sip")
    assert "plan: updates no node" in creation
    assert "plan: updates 2 nodes" in deletion

    repository.commit({"expires": 300}, "registrar", strategy=STRATEGY | {"needsApproval": True})
    repository.apply()
    assert repository.diff().startswith(f"- policy global/sip{deletion}")
    assert expiries(nodes) == [600, 600]


def test_plan_lists_ignored_changes(fleet: Fleet) -> None:
    repository = Repository(fleet)
    repository.commit({"expires": 600})
    repository.replace("owner: voice", "owner: voice\n---\nnode: {name: n1, domain: global}")
    assert "note: the plan ignores the changes to node n1" in repository.diff()


@pytest.mark.usefixtures("nodes")
def test_a_mistyped_component_is_reported_without_a_strategy(fleet: Fleet) -> None:
    fleet.advance(seconds=3)
    created = fleet.root.ctl("create policy global/sip --version spi=2.0")
    assert "component spi is not installed on any selected node" in created.err


@pytest.mark.usefixtures("nodes")
def test_a_dry_run_shows_the_plan_of_a_job(fleet: Fleet) -> None:
    def plan(options: str) -> str:
        return fleet.root.ctl(f"create job global/j --action restart --dry-run {options}").out

    fleet.advance(seconds=3)
    assert plan("--wave 'id = n1' --soak-time 5m").splitlines()[:3] == [
        "plan: runs on 2 nodes (duration unknown)",
        "  wave 1: 1 node",
        "  wave 2: 1 node",
    ]
    assert "plan: runs on no node" in plan("--filter tags:lab")
    fleet.root.ctl("create policy global/window --maintenance-window 'Sun 02:00-02:01 UTC'")
    assert "blocker: no node can be updated now" in plan("")


def test_options_edit_and_remove_the_strategy(fleet: Fleet) -> None:
    def strategy() -> Any:
        return ctl("get policy global/sip -o json").json["policy"]["spec"].get("strategy")

    ctl = fleet.root.ctl
    ctl("create policy global/sip --version sip=1.0 --wave 10% --on-failure abort")
    ctl("set policy global/sip --max-unavailable 3 --unset on-failure")
    assert strategy() == {"waves": [{"percent": 10}], "maxUnavailable": 3}
    ctl("set policy global/sip --unset max-unavailable")
    assert strategy() == {"waves": [{"percent": 10}]}
    ctl("set policy global/sip --unset strategy")
    assert strategy() is None


def test_a_watch_reports_a_finished_rollout_without_a_strategy_as_released(fleet: Fleet) -> None:
    repository = Repository(fleet)
    repository.commit({"expires": 600})
    repository.apply()
    repository.commit({"expires": 300}, strategy=None)

    watched = fleet.root.watch("get rollouts", meanwhile=repository.apply)

    assert watched.splitlines()[-1].split()[:2] == ["released", "global/sip"]


def test_an_undo_that_awaits_approval_is_not_described_as_aborted(repository: Repository) -> None:
    repository.commit({"expires": 300})
    repository.apply()
    repository.ctl("rollout abort global/sip")
    assert "aborted by" in repository.ctl("rollout status global/sip").out
    repository.ctl("set domain global --requires-approval --yes")
    repository.ctl("rollout undo global/sip --yes")
    (rollout,) = repository.ctl("get rollouts -o json").json["rollouts"]
    assert "must approve" in rollout["reason"]
    assert "aborted" not in rollout["reason"]
