"""Conflicts between whole values show what each side changed, can be merged, and are never closed silently."""

import re
from pathlib import Path
from typing import Any

import pytest

from controller.replica.replica import Replica
from federation.events.chain import PRUNED_EVENT
from souverix.cli.exit_codes import ExitCode
from souverix.trust.secret_values import PREFIX
from souverix.v1 import node_pb2
from tests.fleet.console import console_page
from tests.fleet.divergence import comparison_of, config_of, conflict_id, diverge, merge_error, stop_stamping
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.replication import audit_entries, open_conflicts
from tests.fleet.sites import Daemon, Sites


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    zone = fleet.add_controller("zone")
    zone.ctl("create node n1 --label site=depot")
    zone.ctl("create policy zone/sip --config app:port=5060")
    return zone


@pytest.fixture
def unstamped(monkeypatch: pytest.MonkeyPatch) -> None:
    stop_stamping(monkeypatch)


@pytest.mark.usefixtures("unstamped")
def test_keep_both_merges_all_writes_of_each_side_after_a_restart(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    with partitioned(fleet, zone):
        root.ctl("label node n1 owner=noc")
        root.ctl("label node n1 site-")
        fleet.advance(seconds=1)
        zone.ctl("label node n1 shelf=2")
        zone.ctl("label node n1 shelf=3")
    zone.restart()
    fleet.advance(seconds=10)
    conflict = conflict_id(root)

    described = root.ctl("describe conflict", conflict)
    assert re.findall(r"(\w+)-control +node_spec.labels.(\w+) +(\S+) +(\S+)", described.out) == [
        ("zone", "shelf", "-", "3"),
        ("global", "owner", "-", "noc"),
        ("global", "site", "depot", "-"),
    ]
    assert f"set conflict {conflict} --keep-both" in described.err
    assert "labels.owner" in root.ctl("set conflict --keep-both --dry-run", conflict).out
    assert zone.node("n1").spec.labels == {"site": "depot", "shelf": "3"}

    for _ in range(2):
        merged = root.ctl("set conflict --keep-both --request-id once", conflict)
        assert "without merging" not in merged.err
    assert root.node("n1").spec.labels == {"owner": "noc", "shelf": "3"}
    assert not open_conflicts(root)
    assert len(audit_entries(zone, "MergeConflict")) == 1


@pytest.mark.usefixtures("unstamped")
def test_audit_log_records_the_winner_and_the_loser(fleet: Fleet, zone: Controller) -> None:
    with partitioned(fleet, zone):
        zone.ctl("label node n1 shelf=3")
        fleet.advance(seconds=1)
        fleet.root.ctl("label node n1 owner=noc")

    audit = zone.ctl("get audit --action overrule").out
    assert "global-control won over zone-control by last-write-wins" in audit


@pytest.mark.parametrize(
    ("command", "resolution"),
    [
        ("set conflict {} --keep-both", "merges the changes of all sides"),
        ("set conflict {} --winner global-control", "was written at global-control"),
        ("set policy zone/sip --config app:a=2", "a later write replaced"),
    ],
)
@pytest.mark.usefixtures("unstamped")
def test_a_resolved_conflict_shows_what_replaced_the_winner(
    fleet: Fleet, zone: Controller, command: str, resolution: str
) -> None:
    conflict = diverge(fleet, zone, "set policy zone/sip --config", "app:a=1", "b=1")
    zone.ctl(command.format(conflict))

    assert "(superseded)" in zone.ctl("get conflicts").out
    described = zone.ctl("describe conflict", conflict).out
    assert resolution in described
    assert re.search(r"\(current value\) +policy.components.app.configuration.a ", described)
    fleet.advance(seconds=2)
    page = console_page(fleet, "/domains/zone/conflicts?state=resolved").text
    assert resolution in page
    assert "overruled" not in page
    assert len(set(re.findall(r", \d\d:\d\d:\d\d UTC", page))) == 2


def test_pruning_a_node_does_not_close_a_conflict(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    zone.ctl("label node n1 souverix/owner=git")
    diverge(fleet, zone, "", "delete node n1", "label node n1 a=1")
    file = tmp_path / "fleet.yaml"
    file.write_text("owner: git\n---\nnode: {name: nodes/n2, domain: zone}")

    assert "open conflict" in zone.ctl("apply --prune -f", file, code=ExitCode.MANUAL_CHANGE).err
    assert "open conflict" in zone.ctl("apply --prune --take-over -f", file).err
    assert zone.node_ids() == ["n2"]


@pytest.mark.usefixtures("unstamped")
def test_three_sides_merge_without_losing_a_revert(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    zone.ctl("create policy zone/sip --config app:port=1")
    with partitioned(fleet, region):
        root.ctl("set policy zone/sip --config app:a=1 --yes")
        zone.ctl("set policy zone/sip --config app:port=2")
        with partitioned(fleet, zone):
            region.ctl("set policy zone/sip --config app:b=1 --yes")
            zone.ctl("set policy zone/sip --config app:c=1 --config app:port=1")
        two_sided = conflict_id(zone)
    fleet.advance(seconds=30)

    assert "see the newer conflicts/" in merge_error(zone, two_sided)
    zone.ctl("set conflict --keep-both", conflict_id(zone))
    assert config_of(zone, "zone/sip") == {"port": 1, "a": 1, "b": 1, "c": 1}


@pytest.mark.usefixtures("unstamped")
def test_a_conflict_that_arrived_by_bundle_is_merged(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    island.ctl("create policy island/sip --config app:port=1")
    island.send_bundle(root)
    root.ctl("set policy island/sip --config app:a=1 --yes")
    island.ctl("set policy island/sip --config app:b=1")
    root.send_bundle(island)
    fleet.advance(seconds=3)

    island.ctl("set conflict --keep-both", conflict_id(island))
    island.send_bundle(root)
    assert config_of(root, "island/sip") == {"port": 1, "a": 1, "b": 1}


@pytest.mark.usefixtures("unstamped")
def test_merge_requires_update_permission_and_hides_secrets(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    operator = fleet.add_user("olga", "operator", "zone")
    admin = fleet.add_user("adam", "domain-admin", "zone")
    (tmp_path / "pin").write_text("4711")
    conflict = diverge(fleet, zone, "set policy zone/sip", "--config app:a=1", f"--secret app:pin={tmp_path}/pin")
    secret = config_of(zone, "zone/sip")["pin"]

    assert "(hidden)" in zone.ctl("describe conflict", conflict, user=operator).out
    assert PREFIX not in str(comparison_of(zone, conflict))
    zone.ctl("set conflict --keep-both", conflict, user=operator, code=ExitCode.DENIED)
    zone.ctl("set conflict --keep-both", conflict, user=admin)
    assert config_of(zone, "zone/sip") == {"port": 5060, "a": 1, "pin": secret}


@pytest.mark.usefixtures("unstamped")
def test_large_desired_states_created_on_both_sides_are_merged(fleet: Fleet, zone: Controller) -> None:
    many = " ".join(f"--config app:k{number}=1" for number in range(150))
    conflict = diverge(fleet, zone, "set desired-state n1", many, "--config app:b=1")

    assert "50 more changes" in zone.ctl("describe conflict", conflict).out
    zone.ctl("set conflict --keep-both", conflict)
    zone.ctl("create node n2")
    zone.ctl(f"set desired-state n2 {many} --config app:b=1")
    assert zone.node("n1").desired_state == zone.node("n2").desired_state


@pytest.mark.usefixtures("unstamped")
def test_rejected_merge_reports_its_blocker(fleet: Fleet, zone: Controller) -> None:
    overlap = diverge(fleet, zone, "set policy zone/sip --config", "app:port=1 --config app:a=1", "port=2")
    assert comparison_of(zone, overlap).overlapping_fields == ["policy.components.app.configuration.port"]
    assert "overlap in policy.components.app.configuration.port" in merge_error(zone, overlap)

    at_root, at_zone = (" ".join(f"{side}{n}=x" for n in range(40)) for side in "ab")
    too_many = diverge(fleet, zone, "label node n1", at_root, at_zone)
    assert "more than 64 labels" in merge_error(zone, too_many)

    deletion = diverge(fleet, zone, "", "label policy zone/sip a=1", "delete policy zone/sip")
    assert "one side deleted the resource" in merge_error(zone, deletion)


@pytest.mark.usefixtures("unstamped")
def test_removing_the_last_key_does_not_overlap_with_adding_another(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("set conflict --keep-both", diverge(fleet, zone, "label node n1", "site-", "a=1"))
    assert zone.node("n1").spec.labels == {"a": "1"}

    conflict = diverge(fleet, zone, "set policy zone/sip", "--unset-config app:port", "--config app:a=1")
    zone.ctl("set conflict --keep-both", conflict)
    assert config_of(zone, "zone/sip") == {"a": 1}


@pytest.mark.usefixtures("unstamped")
def test_removing_a_configuration_overlaps_with_adding_a_key(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    """A merge would replace the nodes' whole configuration with the new key, which neither side asked for."""
    zone.ctl("set policy zone/sip --config-mode replace --version app=1")
    file = tmp_path / "policy.yaml"
    file.write_text(
        "policy: {name: zone/sip, spec: {configurationMode: CONFIGURATION_MODE_REPLACE,"
        " components: {app: {targetVersion: '1'}}}}"
    )
    conflict = diverge(fleet, zone, "", f"apply --yes -f {file}", "set policy zone/sip --config app:a=1")

    assert "overlap in policy.components.app.configuration" in merge_error(zone, conflict)


@pytest.mark.usefixtures("unstamped")
def test_a_merge_does_not_grant_one_sides_role_to_the_other_sides_member(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create role-binding zone/ops --role viewer --member user:bob")
    command = "set role-binding zone/ops"
    labelled = diverge(fleet, zone, "", "label role-binding zone/ops a=1", f"{command} --member user:carol")
    zone.ctl("set conflict --keep-both", labelled)

    escalating = diverge(fleet, zone, command, "--role operator", "--member user:dave")
    assert "overlap in role_binding.members.user:dave, role_binding.role" in merge_error(zone, escalating)


def test_only_the_labels_of_a_kind_without_stamps_can_be_merged(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create node n2")
    zone.ctl("create relationship n1 n2 --id link --type signaling")
    command = "set relationship zone/link"
    labelled = diverge(fleet, zone, "", "label relationship zone/link a=1", f"{command} --description trunk")
    zone.ctl("set conflict --keep-both", labelled)
    spec = zone.ctl("get relationship zone/link -o json").json["relationship"]["spec"]
    assert (spec["labels"], spec["description"]) == ({"a": "1"}, "trunk")

    assert "only the labels" in merge_error(zone, diverge(fleet, zone, command, "--tag core", "--description spare"))


@pytest.mark.usefixtures("unstamped")
def test_keep_both_resolves_the_other_conflicts_if_one_overlaps(fleet: Fleet, zone: Controller) -> None:
    overlap = diverge(fleet, zone, "set policy zone/sip --config", "app:port=1", "app:port=2")
    mergeable = diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")

    assert "skips 2 open conflicts" in zone.ctl("set conflict --keep-both --all").err
    assert len(open_conflicts(zone)) == 2
    zone.ctl("set conflict --keep-both", overlap, mergeable, code=ExitCode.CONFLICT)

    assert [conflict.name for conflict in open_conflicts(zone)] == [f"conflicts/{overlap}"]
    assert zone.node("n1").spec.labels == {"site": "depot", "owner": "noc", "shelf": "3"}


@pytest.mark.usefixtures("unstamped")
def test_a_compacted_common_version_is_reported(
    fleet: Fleet, zone: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    conflict = diverge(fleet, zone, "label node n1 site-", "owner=noc", "shelf=3")
    read_commits = Replica.read_commits

    async def read_compacted(*arguments: Any) -> Any:
        commits = await read_commits(*arguments)
        for batch in (batch for commit in commits for batch in commit.batches):
            batch.events[:] = [PRUNED_EVENT if b"depot" in raw else raw for raw in batch.events]
        return commits

    monkeypatch.setattr(Replica, "read_commits", read_compacted)
    assert "not retained" in zone.ctl("describe conflict", conflict).out
    assert "not retained" in console_page(fleet, "/domains/zone/conflicts").text
    assert "not retained" in merge_error(zone, conflict)


@pytest.mark.usefixtures("unstamped")
def test_write_reports_the_conflict_that_it_closes(fleet: Fleet, zone: Controller, tmp_path: Path) -> None:
    root, file = fleet.root, tmp_path / "node.yaml"
    conflict = diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")
    root.ctl("create node n2 --domain zone")
    items = [{"node": {"name": f"nodes/{id_}", "spec": {"region": "x"}}} for id_ in ("n1", "n2")]
    batch = root.api.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=items, validate_only=True))
    closed = [[conflict.name for conflict in item.receipt.closed_conflicts] for item in batch.results]
    assert closed == [[f"conflicts/{conflict}"], []]
    file.write_text("node: {name: nodes/n1, spec: {region: x}}")
    assert "open conflict" in root.ctl("diff -f", file, code=ExitCode.DIFFERENT).out
    assert "open conflict" in root.ctl("diff --take-over -f", file, code=ExitCode.DIFFERENT).err

    assert "conflict" not in root.ctl("set desired-state n1 --config app:a=1").err
    assert f"would close conflict {conflict}" in root.ctl("label node n1 a=1 --dry-run").err
    assert f"closed conflict {conflict}" in root.ctl("label node n1 a=1").err
    assert "conflict" not in root.ctl("label node n1 a=2").err
    assert "already resolved by a later write" in merge_error(root, conflict)
    assert "node_spec.labels.owner" in root.ctl("describe conflict", conflict).out


@pytest.mark.usefixtures("unstamped")
def test_the_console_keeps_both_and_warns_before_closing_a_conflict(fleet: Fleet, zone: Controller) -> None:
    conflict = diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")
    page = console_page(fleet, "/domains/zone/conflicts").text
    assert page.count("since the common version") == 2
    assert "/do/keep-both" in page

    form = f"/do/keep-both?name=conflicts/{conflict}&reason=test"
    assert "noc" in console_page(fleet, form).text
    assert "The conflict is resolved" in console_page(fleet, form, {}).text
    assert zone.node("n1").spec.labels == {"site": "depot", "owner": "noc", "shelf": "3"}

    conflict = diverge(fleet, zone, "set policy zone/sip --config", "app:a=1", "b=1")
    form, edit = (
        "/do/edit-policy?name=domains/zone/policies/sip",
        {"document": "policy: {name: zone/sip, spec: {priority: 5}}", "reason": "test"},
    )
    assert f"would close conflict {conflict}" in console_page(fleet, form, edit).text
    assert f"closed conflict {conflict}" in console_page(fleet, form, edit, edit).text


@pytest.mark.usefixtures("unstamped")
def test_retry_reports_the_conflict_that_the_first_attempt_closed(fleet: Fleet, zone: Controller) -> None:
    api, item = fleet.root.api, {"node": {"name": "nodes/n1", "spec": {"region": "x"}}}
    conflict = diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")
    for _ in range(2):
        receipt = api.UpdateNode(node_pb2.UpdateNodeRequest(node=item["node"], request_id="single")).receipt
        assert [closed.name for closed in receipt.closed_conflicts] == [f"conflicts/{conflict}"]

    fleet.advance(seconds=5)
    conflict = diverge(fleet, zone, "label node n1", "owner=lab", "shelf=4")
    for _ in range(2):
        [result] = api.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=[item], request_id="batch")).results
        assert [closed.name for closed in result.receipt.closed_conflicts] == [f"conflicts/{conflict}"]


def test_retry_of_an_autonomous_write_is_reported_as_unconfirmed(fleet: Fleet, zone: Controller) -> None:
    fleet.root.ctl(f"federation transfer-authority zone --reason drill --wait --to {fleet.root.id}")
    fleet.advance(seconds=5)
    fleet.partition(zone)
    fleet.advance(seconds=20)
    request = node_pb2.UpdateNodeRequest(node={"name": "nodes/n1", "spec": {"region": "x"}}, request_id="once")
    assert [zone.api.UpdateNode(request).receipt.unconfirmed for _ in range(2)] == [True, True]


@pytest.fixture
def tagged_node(sites: Sites, zone: Controller) -> Daemon:
    """The node n2, which runs version 2.0 while it has the tag `trial`, and version 1.0 otherwise."""
    sites.ctl("delete policy zone/sip --yes")
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    node = sites.add_node("n2", zone)
    sites.ctl("set node n2 --tag trial")
    sites.ctl("create policy zone/trial --node-tag trial --version sip=2.0 --soak-time 1s --yes")
    sites.wait_until(lambda: sites.get_state("zone/trial") == "COMPLETED")
    return node


def leave_trial(sites: Sites, zone: Controller, node: Daemon) -> None:
    zone.ctl("set node n2 --tag none")
    sites.wait_until(lambda: node.version == "1.0")


@pytest.mark.usefixtures("unstamped")
def test_a_losing_retag_does_not_bring_back_an_aborted_revision(
    sites: Sites, zone: Controller, tagged_node: Daemon
) -> None:
    # The wave never passes, so the revision can still be aborted after n2 has finished its soak.
    strategy = "--soak-time 300s --max-unavailable 1 --yes --wave"
    sites.ctl(f"set policy zone/trial --version sip=2.5 {strategy}", "tags:trial; min-succeeded=5")
    sites.wait_until(lambda: tagged_node.version == "2.5")
    sites.wait(15)
    other_node = sites.add_node("n3", zone)

    with partitioned(sites.fleet, zone):
        leave_trial(sites, zone, tagged_node)
        # The rollback of n3 will occupy the only slot, so n2 cannot start a step.
        zone.ctl("set node n3 --tag trial")
        sites.wait_until(lambda: other_node.version == "2.5")
        zone.ctl("rollout abort zone/trial --reason test")
        sites.wait(60)
        sites.ctl("label node n2 shelf=2")
    sites.wait(180)

    assert (list(zone.node("n2").spec.tags), tagged_node.versions) == (["trial"], ["2.0", "2.5", "1.0"])


def test_a_concurrent_step_does_not_bring_back_the_revision_that_a_node_has_left(
    sites: Sites, zone: Controller, tagged_node: Daemon
) -> None:
    leave_trial(sites, zone, tagged_node)
    sites.ctl("set policy zone/trial --version sip=2.1 --yes")
    sites.wait_until(lambda: sites.get_state("zone/trial") == "COMPLETED")
    sites.ctl("rollout pause zone/trial --reason test")

    with partitioned(sites.fleet, zone):
        sites.ctl("set node n2 --tag trial")
        sites.ctl("label node n2 shelf=2")
        zone.ctl("create policy zone/port --config sip:port=1 --soak-time 1s --yes")
        sites.wait(40)
    sites.wait(180)

    assert (list(zone.node("n2").spec.tags), tagged_node.version) == (["trial"], "1.0")


@pytest.mark.usefixtures("unstamped")
def test_a_label_after_a_conflict_does_not_let_a_node_rejoin_a_paused_policy(
    sites: Sites, zone: Controller, tagged_node: Daemon
) -> None:
    sites.ctl("create policy zone/other --node-tag other --version sip=3.0 --soak-time 1s --yes")
    sites.wait_until(lambda: sites.get_state("zone/other") == "COMPLETED")
    for policy in ("trial", "other"):
        sites.ctl(f"rollout pause zone/{policy} --reason test")
    sites.ctl("set domain zone --conflict-strategy master-wins")
    sites.ctl("set node n2 --tag other")
    leave_trial(sites, zone, tagged_node)

    with partitioned(sites.fleet, zone):
        zone.ctl("set node n2 --tag trial")
        sites.wait(1)
        sites.ctl("set node n2 --tag other")
    zone.ctl("label node n2 shelf=2")
    sites.wait(180)

    assert (list(zone.node("n2").spec.tags), tagged_node.version) == (["trial"], "1.0")
