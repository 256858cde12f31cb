"""A write on one side of a partition does not undo a change to another field on the other side."""

import json
import time

import yaml

from tests.fleet.fleet import Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.sites import Sites


def test_an_unrelated_concurrent_edit_does_not_downgrade_running_nodes(sites: Sites) -> None:
    fleet, zone = sites.fleet, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    zone.ctl("create policy zone/sip --version sip=1.0 --yes")
    with partitioned(fleet, zone):
        zone.ctl("set policy zone/sip --version sip=2.0 --yes")
        sites.wait_until(lambda: node.version == "2.0" and node.is_up)
        fleet.root.ctl("set policy zone/sip --config sip:log=debug --yes")

    assert "1.0" not in node.versions, f"nobody asked for version 1.0, but the node ran {node.versions}"


def test_an_unrelated_concurrent_edit_does_not_restore_a_removed_member_of_a_role(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    bob = fleet.add_user("bob")
    zone.ctl("create role-binding zone/on-call --role domain-admin --member user:bob --member user:carol")
    with partitioned(fleet, zone):
        fleet.root.ctl("set role-binding zone/on-call --member user:carol")
        assert fleet.root.ctl("get policies --domain zone", user=bob, code=None).code, "set-up: bob was not removed"
        fleet.advance(seconds=2)
        zone.ctl("set role-binding zone/on-call --member user:bob --member user:carol --member user:dave")

    write = fleet.root.ctl("create policy zone/by-bob --config app:port=1 --yes", user=bob, code=None)
    assert write.code, "bob was removed from the binding, and can write again"


def test_an_unrelated_concurrent_edit_does_not_lift_a_freeze(sites: Sites) -> None:
    fleet, zone = sites.fleet, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    with partitioned(fleet, zone):
        days = (time.strftime("%Y-%m-%d", time.gmtime(time.time() + 86_400 * day)) for day in (-1, 2))
        zone.ctl("set domain zone --yes --freeze", f"{'/'.join(days)} election")
        zone.ctl("create policy zone/sip --version sip=2.0 --yes")
        sites.wait(10)
        assert not node.versions, "set-up: the freeze does not hold the change"
        fleet.root.ctl("set domain zone --label cost-centre=42 --yes")

    assert not node.versions, "nobody lifted the freeze, but the node was updated"


def run_files(fleet: Fleet, command: str, *documents: dict, code: int | None = 0):
    file = fleet.directory / "fleet.yaml"
    file.write_text(yaml.safe_dump_all([{"owner": "voice"}, *documents]))
    return fleet.root.ctl(f"{command} -f", file, code=code)


def policy(**values: object) -> dict:
    return {"policy": {"name": "zone/sip", "spec": {"components": {"sip": {"configuration": values}}}}}


def domain(**labels: str) -> dict:
    return {"domain": {"name": "domains/zone", "spec": {"parent": "global", "labels": labels}}}


def edit_on_both_sides(sites: Sites):
    """The site switches the trunk, and Git later changes only the TTL. The link is then restored."""
    fleet = sites.fleet
    zone = fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    run_files(fleet, "apply --yes", policy(trunk="primary", ttl=30))
    sites.wait(40)
    fleet.partition(zone)
    sites.wait(20)
    zone.ctl("set policy zone/sip --config sip:trunk=backup --reason 'the trunk is cut' --yes")
    sites.wait_until(lambda: "backup" in daemon.config_file.read_text())
    sites.wait(30)
    run_files(fleet, "apply --yes", policy(trunk="primary", ttl=60))
    fleet.heal(zone)
    return daemon


def test_node_never_returns_to_the_value_that_the_site_replaced(sites: Sites) -> None:
    daemon = edit_on_both_sides(sites)
    trunks = set()
    for _ in range(90):
        sites.wait(1)
        trunks.add(json.loads(daemon.config_file.read_text())["trunk"])
    assert trunks == {"backup"}


def test_diff_reports_the_sites_change(sites: Sites) -> None:
    """Whether the site's change is merged or in conflict, the files do not contain it."""
    edit_on_both_sides(sites)
    sites.wait(90)
    diff = run_files(sites.fleet, "diff --prune", policy(trunk="primary", ttl=60), code=None)
    assert diff.code != 0, diff.out + diff.err


def test_label_on_the_domain_does_not_lift_the_sites_freeze(sites: Sites) -> None:
    fleet = sites.fleet
    zone = fleet.add_controller("zone")
    daemon = sites.add_node("n1", zone)
    run_files(fleet, "apply --yes", domain(budget="1"), policy(trunk="primary"))
    sites.wait(40)
    restarts = list(daemon.restarts)
    fleet.partition(zone)
    sites.wait(20)
    start, end = (time.strftime("%Y-%m-%d", time.gmtime(time.time() + days * 86400)) for days in (-1, 3))
    zone.ctl("set domain zone --yes --freeze", f"{start}/{end} storm")
    sites.wait(5)
    run_files(fleet, "apply --yes", domain(budget="2"), policy(trunk="other"))
    fleet.heal(zone)
    sites.wait(90)
    assert daemon.restarts == restarts, "the node was restarted during the site's freeze"


def test_different_labels_are_both_kept(fleet: Fleet) -> None:
    """`label node --help` promises that other labels are preserved, even if they change concurrently."""
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    fleet.partition(zone)
    fleet.advance(seconds=20)
    zone.ctl("label node n1 role=standby")
    fleet.advance(seconds=5)
    fleet.root.ctl("label node n1 rack=r2")
    fleet.heal(zone)
    fleet.advance(seconds=90)
    assert dict(zone.node("n1").spec.labels) == {"role": "standby", "rack": "r2"}
