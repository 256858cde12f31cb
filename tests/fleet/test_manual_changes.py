"""`apply` keeps manual changes, for every kind of resource that files can declare."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import pytest
import yaml

from souverix.cli.commands import fleet_files
from souverix.cli.commands.declarations import KINDS
from souverix.cli.commands.fleet_changes import plan_changes
from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.levels import restart_at_level
from tests.fleet.replication import open_conflicts
from tests.fleet.runtime import Output
from tests.fleet.sites import Sites

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
KEPT = ExitCode.MANUAL_CHANGE
Document = dict[str, Any]


def apply(fleet: Fleet, *documents: Document, code: int = 0, options: str = "") -> Output:
    file = fleet.directory / "fleet.yaml"
    file.write_text(yaml.safe_dump_all([{"owner": "voice"}, *documents]))
    return fleet.root.ctl(f"apply --prune --yes {options} -f", file, code=code)


def policy(name: str = "global/sip", **configuration: object) -> Document:
    spec = {"components": {"app": {"configuration": configuration}}}
    return {"policy": {"name": name, "spec": spec}}


def configuration_of(controller: Controller, name: str = "global/sip") -> Any:
    spec = controller.ctl(f"get policy {name} -o json").json["policy"]["spec"]
    return spec["components"]["app"]["configuration"]


def reconnect(fleet: Fleet, zone: Controller) -> None:
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)


def test_ci_does_not_revert_an_emergency_edit(sites: Sites) -> None:
    """A disconnected site edits its own policy. Git has not changed, and CI applies it every minute."""
    zone = sites.fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    sites.start(ONE, "zone/sip", trunk="primary")
    sites.fleet.partition(zone)
    sites.wait(15)
    zone.ctl("set policy zone/sip --config sip:trunk=backup --reason 'the trunk is cut' --yes")
    sites.wait_until(lambda: "backup" in daemon.config_file.read_text())
    sites.run_ci()
    reconnect(sites.fleet, zone)

    rejection = sites.run_ci(KEPT)
    assert "sip.configuration.trunk was changed manually by user:" in rejection.err
    assert "(the trunk is cut)" in rejection.err
    sites.wait(40)
    assert "backup" in daemon.config_file.read_text()


def test_ci_does_not_reinstall_an_undone_release(sites: Sites) -> None:
    daemon = sites.add_node("n1")
    sites.start(ONE)
    sites.push("2.0", ONE)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    sites.ctl("rollout undo global/sip --reason 'one-way audio' --yes")
    assert "(one-way audio)" in sites.run_ci(KEPT).err
    sites.wait(45)
    assert daemon.versions == ["2.0", "1.0"]


def test_replacing_a_dotted_key_with_nested_keys_is_a_change(fleet: Fleet) -> None:
    apply(fleet, policy(**{"log.level": "debug"}))
    assert 'configuration."log.level": "debug" → none' in apply(fleet, policy(log={"level": "debug"})).out
    assert configuration_of(fleet.root) == {"log": {"level": "debug"}}

    fleet.root.ctl("set policy global/sip --config-file app=-", stdin="log.level: debug")
    apply(fleet, policy(log={"level": "debug"}), code=KEPT)


def test_a_manual_change_to_a_dotted_key_keeps_the_path_of_release_0_1_0(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    apply(fleet, policy(**{"log.level": "info"}))
    ctl("set policy global/sip --config-file app=-", stdin="log.level: debug")

    (change,) = ctl("get policy global/sip -o json").json["policy"]["applyStatus"]["manualChanges"]
    assert change["fields"] == ["spec.components.app.configuration.log.level"]
    assert "cannot apply" in apply(fleet, policy(**{"log.level": "warn"}), code=KEPT).out
    ctl("set policy global/sip --config-file app=-", stdin="log.level: info")
    apply(fleet, policy(**{"log.level": "warn"}))


class Case(NamedTuple):
    name: str
    #: The declared fields, in which VALUE stands for each of `values` in turn.
    content: str
    #: The command that sets the second value by hand.
    edit: str
    values: Sequence[str] = ("first", "second", "third")


LABELS = "labels: {a: VALUE}"
CASES = {
    "domain": Case("site", "spec: {parent: global, displayName: VALUE}", "set domain site --display-name second"),
    "supplyPolicy": Case(
        "global",
        "spec: {severityLimit: VULNERABILITY_SEVERITY_VALUE}",
        "set supply-policy global --severity-limit high",
        ("LOW", "HIGH", "MEDIUM"),
    ),
    "artifact": Case(
        "global/sip-1",
        "spec: {kind: ARTIFACT_KIND_PACKAGE, component: sip, version: '1', irreversibleReason: VALUE, "
        f"digest: 'sha256:{'0' * 64}'}}",
        "set artifact global/sip-1 --irreversible-reason second",
    ),
    "attestationPolicy": Case(
        "global",
        "spec: {interval: VALUEs, pinnedRegisters: [kernel]}",
        "set attestation-policy global --pin kernel --interval 2h",
        ("3600", "7200", "9000"),
    ),
    "policy": Case("global/sip", f"spec: {{{LABELS}}}", "label policy global/sip a=second"),
    "node": Case(
        "n3",
        "{domain: global, desiredState: {components: {app: {configuration: {a: VALUE}}}}}",
        "set desired-state n3 --config app:a=second",
    ),
    "relationship": Case(
        "global/pair",
        "spec: {fromNode: n1, toNode: n2, type: EDGE_TYPE_SIGNALING, tags: [VALUE]}",
        "set relationship global/pair --tag second",
    ),
    "binding": Case(
        "global/on-call",
        "spec: {role: ROLE_VIEWER, members: ['user:VALUE']}",
        "set role-binding global/on-call --member user:second",
    ),
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_manual_change_is_kept_until_it_is_committed(fleet: Fleet, kind: str) -> None:
    case, ctl = CASES[kind], fleet.root.ctl
    first, second, third = (
        {kind: {"name": case.name} | yaml.safe_load(case.content.replace("VALUE", value))} for value in case.values
    )
    ctl("create node n1")
    ctl("create node n2")
    apply(fleet, first)
    ctl(case.edit, "--reason", "ticket-7")
    for stale in (first, third):
        assert "(ticket-7)" in apply(fleet, stale, code=KEPT).err

    assert "no changes" in apply(fleet, second).err
    assert "1 change applied" in apply(fleet, third).err

    ctl(case.edit)
    assert "taking over" in apply(fleet, first, options="--take-over").err
    apply(fleet, third)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if not kind.endswith("Policy")])
def test_a_manual_deletion_is_kept(fleet: Fleet, kind: str) -> None:
    case, ctl = CASES[kind], fleet.root.ctl
    document = {kind: {"name": case.name} | yaml.safe_load(case.content.replace("VALUE", "a"))}
    ctl("create node n1")
    ctl("create node n2")
    apply(fleet, document)
    ctl("delete", case.edit.split()[1].replace("desired-state", "node"), case.name, "--reason=gone")

    rejection = apply(fleet, document, policy("global/other"), code=KEPT)
    assert "deleted manually by user:" in rejection.err
    assert "(gone)" in rejection.err
    apply(fleet, policy("global/other"))
    if kind not in ("node", "domain"):  # Their IDs cannot be reused.
        taken = apply(fleet, document, policy("global/other"), options="--take-over")
        assert "1 change applied" in taken.err


def test_the_other_changes_are_applied_and_nothing_is_pruned(fleet: Fleet) -> None:
    ctl, node = fleet.root.ctl, {"node": {"name": "n1", "domain": "global"}}
    apply(fleet, policy(trunk="primary"), policy("global/web", port=1), node)
    ctl("set policy global/sip --config app:trunk=backup")

    rejection = apply(fleet, policy(trunk="primary", a=1), policy("global/web", port=2), code=KEPT)
    assert "node n1: not pruned" in rejection.err
    assert fleet.root.node_ids() == ["n1"]
    assert configuration_of(fleet.root) == {"trunk": "backup"}
    assert configuration_of(fleet.root, "global/web") == {"port": 2}

    # A commit can contain the manual change together with other changes.
    apply(fleet, policy(trunk="backup", a=1), policy("global/web", port=2))
    assert fleet.root.node_ids() == []
    apply(fleet, policy(trunk="third"), policy("global/web", port=2))


def test_an_undeclared_field_blocks_only_the_writes_that_overwrite_it(fleet: Fleet) -> None:
    def node(**spec: str) -> Document:
        return {"node": {"name": "n1", "domain": "global", "spec": spec}}

    apply(fleet, node(region="a"))
    fleet.root.ctl("set node n1 --zone north --reason moved")
    fleet.root.ctl("create domain site --parent global")
    apply(fleet, node(region="b"))
    assert "(moved)" in apply(fleet, node(region="b", zone="south"), code=KEPT).err
    assert "(moved)" in apply(fleet, policy(), code=KEPT).err

    fleet.root.ctl("set placement n1 --domain site")
    assert "(moved)" in apply(fleet, policy(), code=KEPT).err


def test_a_manual_revert_clears_a_manual_change(fleet: Fleet) -> None:
    apply(fleet, policy(port=1))
    for port in (2, 3, 1):
        fleet.root.ctl(f"set policy global/sip --config app:port={port}")
    apply(fleet, policy(port=4))


def test_a_restored_policy_is_not_pruned_again(fleet: Fleet) -> None:
    other = {"node": {"name": "n1", "domain": "global"}}
    apply(fleet, policy(port=1), other)
    apply(fleet, other)
    fleet.root.ctl("rollout undo global/sip --reason 'still needed' --yes")
    assert "(still needed)" in apply(fleet, other, code=KEPT).err
    apply(fleet, policy(port=1), other)
    apply(fleet, other)
    assert "1 change applied" in apply(fleet, policy(port=2), other).err


def test_unchanged_files_without_an_owner_start_the_tracking(fleet: Fleet) -> None:
    ctl, export = fleet.root.ctl, fleet.directory / "export"
    ctl("create policy global/sip --config app:port=1")
    ctl("export", export)
    assert "cannot record" not in ctl("apply -f", export).err
    etag = ctl("get policy global/sip -o json").json["policy"]["etag"]
    ctl("apply -f", export)
    ctl("set policy global/sip --config app:port=2 --etag", etag)
    ctl("apply -f", export, code=KEPT)


def test_a_rotated_secret_is_kept_until_its_ciphertext_is_committed(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create policy global/sip --secret app:password=-", stdin="leaked")
    apply(fleet, stale := policy(**configuration_of(root)))
    root.ctl("set policy global/sip --secret app:password=-", stdin="fresh")
    assert "copying encrypted secrets from" in apply(fleet, stale, code=KEPT).err
    apply(fleet, policy(**configuration_of(root)))
    assert not root.ctl("get policy global/sip -o json").json["policy"]["applyStatus"].get("manualChanges")


def disconnect(fleet: Fleet, zone: Controller) -> None:
    fleet.advance(seconds=3)
    fleet.partition(zone)
    fleet.advance(seconds=15)


@pytest.mark.parametrize("strategy", ["master-wins", "last-write-wins"])
def test_a_manual_change_survives_a_merge_whichever_write_ranks_first(fleet: Fleet, strategy: str) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl(f"set domain zone --conflict-strategy {strategy}")
    apply(fleet, policy("zone/sip", trunk="primary"))
    disconnect(fleet, zone)
    zone.ctl("set policy zone/sip --config app:trunk=backup --reason outage --yes")
    fleet.advance(seconds=1)
    apply(fleet, committed := policy("zone/sip", trunk="primary", port=1))
    reconnect(fleet, zone)

    assert "(outage)" in root.ctl("diff -f", fleet.directory / "fleet.yaml", code=ExitCode.DIFFERENT).out
    assert "(outage)" in apply(fleet, committed, code=KEPT).err
    assert configuration_of(zone, "zone/sip") == {"trunk": "backup", "port": 1}

    root.ctl("label policy zone/sip team=voice")
    assert "trunk was changed manually" in apply(fleet, committed, code=KEPT).err
    root.ctl("label policy zone/sip team-")
    apply(fleet, policy("zone/sip", trunk="backup", port=1))
    apply(fleet, policy("zone/sip", trunk="primary", port=2))


@pytest.mark.parametrize("has_owner", [False, True])
def test_the_first_apply_overrules_nothing_at_a_disconnected_site(fleet: Fleet, has_owner: bool) -> None:
    root, zone, export = fleet.root, fleet.add_controller("zone"), fleet.directory / "export"
    for name in ("sip", "web"):
        zone.ctl(f"create policy zone/{name} --config app:port=1")
    disconnect(fleet, zone)
    root.ctl("export --domain zone", export)
    if has_owner:
        (export / "zone/policies/owner.yaml").write_text("owner: voice")
    zone.ctl("set policy zone/sip --config app:port=2 --yes")
    zone.ctl("delete policy zone/web --yes")
    fleet.advance(seconds=1)
    root.ctl("apply --yes -f", export / "zone/policies")
    reconnect(fleet, zone)

    assert not open_conflicts(root)
    assert "web" not in root.ctl("get policies --domain zone").out
    rejection = root.ctl("apply --yes -f", export / "zone/policies", code=KEPT)
    assert "port was changed manually by user:alice" in rejection.err
    assert configuration_of(zone, "zone/sip") == {"port": 2}


def test_apply_changes_other_fields_but_closes_no_conflict(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    apply(fleet, policy("zone/sip", trunk="primary"))
    disconnect(fleet, zone)
    zone.ctl("set policy zone/sip --config app:trunk=backup --reason outage --yes")
    fleet.advance(seconds=1)
    apply(fleet, policy("zone/sip", trunk="spare"))
    reconnect(fleet, zone)

    assert "1 change applied" in apply(fleet, policy("zone/sip", trunk="spare", port=1)).err
    rejection = apply(fleet, policy("zone/sip", trunk="third", port=1), code=KEPT)
    assert "open conflict in spec.components.app.configuration.trunk" in rejection.err
    assert open_conflicts(zone)

    apply(fleet, policy("zone/sip", trunk="third", port=1), options="--take-over")
    assert not open_conflicts(zone)


def test_the_controller_refuses_a_write_that_would_close_a_conflict_indirectly(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    apply(fleet, policy("zone/sip", trunk="primary", port=1))
    disconnect(fleet, zone)
    zone.ctl("set policy zone/sip --config app:trunk=backup --yes")
    fleet.advance(seconds=1)
    apply(fleet, policy("zone/sip", port=1))
    reconnect(fleet, zone)

    def assert_refused(document: Document) -> None:
        refusal = apply(fleet, document, code=KEPT)
        assert "cannot apply: there is an open conflict" in refusal.out
        assert "open conflict" in refusal.err

    without_component = {"policy": {"name": "zone/sip", "spec": {}}}
    assert_refused(without_component)
    restart_at_level(fleet, 1, fleet.root)  # An unstamped write replaces the whole value.
    assert_refused(policy("zone/sip", port=2))
    assert open_conflicts(zone)


def test_a_moved_node_keeps_the_manual_changes_of_a_merge(fleet: Fleet) -> None:
    def node(domain: str, **spec: str) -> Document:
        return {"node": {"name": "n1", "domain": domain, "spec": spec}}

    zone = fleet.add_controller("zone")
    apply(fleet, node("zone", region="a", zone="north"))
    disconnect(fleet, zone)
    zone.ctl("set node n1 --zone south --reason rewired")
    fleet.advance(seconds=1)
    apply(fleet, node("zone", region="b", zone="north"))
    reconnect(fleet, zone)
    fleet.root.ctl("set placement n1 --domain global")

    assert "(rewired)" in apply(fleet, node("global", region="b", zone="north"), code=KEPT).err


@pytest.mark.parametrize("edit", ["set policy {} --config app:port=9", "delete policy {}"])
def test_a_manual_change_after_the_comparison_is_kept(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, edit: str) -> None:
    """`apply` runs with the plan of an earlier `diff`, as if the change was made between its check and its write."""
    file = fleet.directory / "other.yaml"
    file.write_text(yaml.safe_dump(policy(port=1)))
    apply(fleet, {"node": {"name": "n1", "domain": "global"}})
    plans = []

    def reuse_first_plan(*arguments: Any, **options: Any) -> Any:
        plans.append(plan_changes(*arguments, **options))
        return plans[0] if options["prune"] else plans[-1]

    if edit.startswith("set"):
        fleet.root.ctl("apply -f", file)
    monkeypatch.setattr(fleet_files, "plan_changes", reuse_first_plan)
    stale = fleet.directory / "stale.yaml"
    stale.write_text(yaml.safe_dump_all([{"owner": "voice"}, policy(port=2)]))
    fleet.root.ctl("diff --prune -f", stale, code=ExitCode.DIFFERENT)
    if edit.startswith("delete"):
        fleet.root.ctl("apply -f", file)
    fleet.root.ctl(edit.format("global/sip"))

    failed = apply(fleet, policy(port=2), code=ExitCode.FAILED if edit.startswith("set") else KEPT)
    assert "0 changes applied" in failed.err
    assert fleet.root.node_ids() == ["n1"]


def test_a_large_manual_change_is_summarized(fleet: Fleet) -> None:
    apply(fleet, policy(port=1))
    file = fleet.directory / "edit.yaml"
    values = {"k" * 100: {str(number): 1 for number in range(3000)}}
    file.write_text(yaml.safe_dump(edited := policy("domains/global/policies/sip", **values)))
    fleet.root.ctl("set policy global/sip -f", file)
    assert "spec was changed manually" in apply(fleet, policy(port=1), code=KEPT).err
    apply(fleet, edited)
    apply(fleet, policy(port=1))
