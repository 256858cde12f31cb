"""Nodes get concurrent policy edits as one merge revision, and never run a revision that has lost a change."""

import json
from typing import Any

import pytest

from controller.features.rollouts import merge_reconciler
from controller.fleet.revisions.decisions import RolloutId
from souverix.internal.v1.revisions_pb2 import RolloutDecisionLog
from souverix.v1.domain_pb2 import TransferAuthorityRequest
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.partitions import partitioned
from tests.fleet.runtime import Host
from tests.fleet.sites import Sites
from tests.fleet.theft import commit, mark_time, rebuild, revoke

POLICY = "zone/sip"
SOAK_TIME_S = 20
STAGED = f"--wave 1% --max-unavailable 1 --soak-time {SOAK_TIME_S}s"
ROLLOUT_TIME_S = 3 * SOAK_TIME_S

BASE = {"trunk": "primary", "ttl": 30}
LOCAL = {"trunk": "backup", "ttl": 30}
MERGED = {"trunk": "backup", "ttl": 60}


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    fleet.root.ctl("set domain global --drift-correction correct --yes")
    return fleet.add_controller("zone")


def install(fleet: Fleet, zone: Controller, options: str = "") -> list[Host]:
    """Returns two nodes that run the stable revision."""
    zone.ctl(f"create policy {POLICY} --config app:trunk=primary --config app:ttl=30 {options} --yes")
    fleet.advance(seconds=5)
    return [fleet.add_node(name, zone) for name in ("n1", "n2")]


def reroute(at: Controller) -> None:
    at.ctl(f"set policy {POLICY} --config app:trunk=backup --yes")


def change_ttl(at: Controller) -> None:
    at.ctl(f"set policy {POLICY} --config app:ttl=60 --yes")


def configs(nodes: list[Host]) -> list[Any]:
    """Returns the nodes' configurations, the most recent one first."""
    return sorted(map(delivered_config, nodes), key=[MERGED, LOCAL, BASE].index)


def list_revisions(at: Controller) -> list[Any]:
    return at.ctl(f"rollout history {POLICY} -o json").json["revisions"]


def test_an_unstaged_merge_restarts_the_daemon_once(sites: Sites) -> None:
    fleet, zone = sites.fleet, sites.fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    sites.push("1.0", None, POLICY, **BASE)
    sites.wait_until(lambda: json.loads(daemon.config_file.read_text()) == BASE)
    sites.wait(20)  # An edit during the update would roll it back, which is another restart.
    with partitioned(fleet, zone):
        zone.ctl(f"set policy {POLICY} --config sip:trunk=backup --yes")
        sites.wait_until(lambda: json.loads(daemon.config_file.read_text()) == LOCAL)
        sites.wait(20)
        sites.push("1.0", None, POLICY, trunk="primary", ttl=60)
        restart_count = len(daemon.restarts)
    sites.wait(30)

    assert (json.loads(daemon.config_file.read_text()), len(daemon.restarts)) == (MERGED, restart_count + 1)
    merge, *parents, _ = list_revisions(fleet.root)
    assert sorted(merge["parents"]) == sorted(parent["id"] for parent in parents)
    assert {parent["reason"] for parent in parents} == {f"merged into {merge['id']}"}
    assert "--to-revision" in zone.ctl(f"rollout undo {POLICY} --yes", code=None).err


def test_the_next_leader_writes_the_merge_and_it_has_waves(fleet: Fleet, sites: Sites, zone: Controller) -> None:
    nodes = install(fleet, zone, STAGED)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge_reconciler, "is_merge_due", lambda *_: False)  # The leader fails before it merges.
        with partitioned(fleet, zone):
            reroute(zone)
            fleet.advance(seconds=ROLLOUT_TIME_S)
            change_ttl(fleet.root)
        assert configs(nodes) == [LOCAL, LOCAL]

    zone.restart()
    sites.wait_until(lambda: configs(nodes) == [MERGED, LOCAL])
    assert "configuration; merge of 2-" in zone.ctl(f"rollout status {POLICY}").out
    sites.wait_until(lambda: configs(nodes) == [MERGED, MERGED])
    assert len(list_revisions(zone)) == 4


def test_an_aborted_merge_leaves_each_node_on_its_revision(fleet: Fleet, zone: Controller) -> None:
    nodes = install(fleet, zone, STAGED)
    with partitioned(fleet, zone):
        reroute(zone)
        fleet.advance(seconds=5)
        zone.ctl(f"rollout pause {POLICY}")
        fleet.advance(seconds=ROLLOUT_TIME_S)
        change_ttl(fleet.root)
    assert configs(nodes) == [LOCAL, BASE]
    assert "inherited from revision 2-" in zone.ctl(f"rollout status {POLICY}", code=None).out

    zone.ctl(f"rollout resume {POLICY}")
    fleet.advance(seconds=5)
    assert configs(nodes) == [MERGED, BASE]
    zone.ctl(f"rollout abort {POLICY}")
    fleet.advance(seconds=ROLLOUT_TIME_S)
    assert configs(nodes) == [LOCAL, BASE]


def test_nodes_keep_their_revision_until_the_merge_is_approved(fleet: Fleet, zone: Controller) -> None:
    nodes, approver = install(fleet, zone, STAGED), fleet.add_user("bob", "domain-admin")
    with partitioned(fleet, zone):
        fleet.root.ctl("set domain global --requires-approval")
        change_ttl(fleet.root)
        reroute(zone)
        fleet.advance(seconds=1)
    fleet.advance(seconds=ROLLOUT_TIME_S)
    assert configs(nodes) == [LOCAL, BASE]
    assert "must approve revision 3-" in zone.ctl(f"rollout status {POLICY}", code=None).out

    fleet.root.ctl(f"rollout approve {POLICY}", user=approver)
    fleet.advance(seconds=ROLLOUT_TIME_S)
    assert configs(nodes) == [MERGED, MERGED]


@pytest.mark.parametrize("options", ["", STAGED], ids=["unstaged", "staged"])
def test_a_void_parent_takes_its_change_off_the_nodes(fleet: Fleet, options: str) -> None:
    fleet.root.ctl("set domain global --drift-correction correct --yes")
    region = fleet.add_controller("region")
    zone = fleet.add_controller("zone", region)
    nodes = install(fleet, zone, options)
    since = mark_time(fleet)
    with partitioned(fleet, zone):
        reroute(zone)
        change_ttl(region)
    fleet.advance(seconds=2 * ROLLOUT_TIME_S)
    assert configs(nodes) == [MERGED, MERGED]

    revoke(fleet, region, since)
    rebuild(fleet, region)
    fleet.advance(seconds=2 * ROLLOUT_TIME_S)
    assert configs(nodes) == [LOCAL, LOCAL]


def test_an_air_gapped_master_of_record_merges_at_the_import(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    root.ctl("set domain global --drift-correction correct --yes")
    root.send_bundle(zone)
    nodes = install(fleet, zone)
    zone.send_bundle(root)
    reroute(zone)
    fleet.advance(seconds=5)
    change_ttl(root)

    root.send_bundle(zone)
    fleet.advance(seconds=5)
    assert configs(nodes) == [MERGED, MERGED]


def test_an_import_previews_and_pauses_the_merge(sites: Sites) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_air_gapped_controller("zone")
    root.send_bundle(zone)
    daemon = sites.add_node("n1", zone)
    zone.ctl(f"create policy {POLICY} --config sip:trunk=primary {STAGED} --yes")
    zone.send_bundle(root)
    zone.ctl(f"set policy {POLICY} --config sip:trunk=backup --yes")
    sites.wait_until(lambda: "COMPLETED" in zone.ctl(f"rollout status {POLICY}").out, step_s=10)
    root.ctl(f"set policy {POLICY} --config sip:ttl=60 --yes")

    files = root.export_bundle(zone)
    [restart] = zone.ctl("bundle import --dry-run -o json", *files).json["preview"]["restarts"]
    assert restart["component"] == "sip"
    zone.ctl("bundle import --pause-rollouts", *files)
    sites.wait(ROLLOUT_TIME_S)
    assert json.loads(daemon.config_file.read_text()) == {"trunk": "backup"}
    zone.ctl(f"rollout resume {POLICY}")
    sites.wait_until(lambda: json.loads(daemon.config_file.read_text()) == MERGED)


def test_a_subdomains_late_stop_of_a_parent_reaches_the_merge(fleet: Fleet, zone: Controller) -> None:
    site = fleet.add_controller("site", zone)
    zone.ctl(f"create policy {POLICY} --config app:ttl=30 {STAGED} --yes")
    with partitioned(fleet, zone):
        reroute(zone)
        change_ttl(fleet.root)
    parent = RolloutId("zone", "sip", list_revisions(zone)[1]["id"])

    stop = RolloutDecisionLog(stops=[{"id": 1, "reason": "n1 failed"}])
    commit(fleet, site, lambda proposal: proposal.write(*parent.key_in("site"), stop, principal="controller:site"))

    assert f"inherited from revision {parent.revision}: n1 failed" in zone.ctl(f"rollout status {POLICY}").out


def test_a_zone_keeps_its_revision_until_an_upstream_master_of_record_merges(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    root.ctl("set domain global --drift-correction correct --yes")
    root.send_bundle(zone)
    nodes = install(fleet, zone)
    zone.send_bundle(root)
    reroute(zone)
    change_ttl(root)
    transfer = TransferAuthorityRequest(domain="zone", to_controller=root.id, reason="test", force=True)
    root.api.TransferAuthority(transfer)

    root.send_bundle(zone)
    fleet.advance(seconds=10)
    assert configs(nodes) == [LOCAL, LOCAL]
    assert "has not written the merge of" in zone.ctl(f"rollout status {POLICY}", code=None).out

    for source, target in ((zone, root), (root, zone)):
        source.send_bundle(target)
        fleet.advance(seconds=5)
    assert configs(nodes) == [MERGED, MERGED]


def test_a_domain_cannot_move_before_its_edits_are_merged(fleet: Fleet, zone: Controller) -> None:
    fleet.add_controller("region", level="regional")
    install(fleet, zone)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merge_reconciler, "is_merge_due", lambda *_: False)
        with partitioned(fleet, zone):
            reroute(zone)
            change_ttl(fleet.root)
        move = fleet.root.ctl("federation move zone --new-parent region --as moved --yes", code=None)
    assert "the concurrent edits of policies sip have no merge revision yet" in move.err
