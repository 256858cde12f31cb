"""What users see of automatic merges and of conflicts in single fields, and how they resolve and store them."""

import re
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import attention_pb2, conflict_pb2, history_pb2, node_pb2
from tests.fleet.console import console_page
from tests.fleet.divergence import config_of, conflict_id, diverge, merge_error
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.replication import audit_entries, open_conflicts

EDIT = "set policy zone/sip --yes"
CONFIGURATION = "policy.components.app.configuration"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    zone = fleet.add_controller("zone")
    zone.ctl("create node n1 --label site=depot")
    zone.ctl("create policy zone/sip --config app:port=5060")
    return zone


def conflict_items(at: Controller) -> list[Any]:
    items = at.api.ListAttentionItems(attention_pb2.ListAttentionItemsRequest()).items
    return [item for item in items if item.kind == attention_pb2.ATTENTION_KIND_CONFLICT_OPEN]


def unstored_merges(at: Controller) -> list[str]:
    reply = at.api.ListConflicts(conflict_pb2.ListConflictsRequest(unstored_merges_only=True))
    return [conflict.resource for conflict in reply.conflicts]


def audited_changes(entry: Any) -> set[tuple[str, str, str]]:
    return {(change.field, change.old_value, change.new_value) for change in entry.record.changes}


def test_an_automatic_merge_is_a_closed_record_with_an_audit_entry(fleet: Fleet, zone: Controller) -> None:
    with partitioned(fleet, zone):
        fleet.root.ctl("label node n1 owner=noc")
        zone.ctl("label node n1 shelf=3")
        fleet.advance(seconds=15)
    merge = conflict_id(zone)

    [record] = fleet.root.api.ListConflicts(conflict_pb2.ListConflictsRequest()).conflicts
    assert (record.merged, record.state) == (True, conflict_pb2.CONFLICT_STATE_RESOLVED)
    assert not (record.win_reason)
    assert not (any(value.winner for value in record.values))
    assert "(merged)" in zone.ctl("get conflicts").out
    assert "merged automatically" in zone.ctl("describe conflict", merge).out
    assert "merged automatically" in console_page(fleet, "/domains/zone/conflicts?state=resolved").text
    assert re.search(
        r"Conflicts: none.*\n\nAutomatic merges:\n.*\n" + merge, fleet.root.ctl("describe outage zone").out
    )
    assert not (conflict_items(zone))
    assert not (audit_entries(zone, "conflict.recorded"))
    [entry] = audit_entries(zone, "conflict.merged")
    assert audited_changes(entry) == {("node_spec.labels.owner", "", "noc"), ("node_spec.labels.shelf", "", "3")}
    error = zone.ctl("set conflict --winner zone-control", merge, code=ExitCode.CONFLICT).err
    assert "merged automatically" in error


def test_a_winner_decides_only_the_contested_fields(fleet: Fleet, zone: Controller) -> None:
    with partitioned(fleet, zone):
        fleet.root.ctl(f"{EDIT} --config app:port=1 --config app:a=1")
        fleet.advance(seconds=1)
        zone.ctl(f"{EDIT} --config app:port=2 --config app:ttl=2 --config app:b=1")
        fleet.advance(seconds=1)
        fleet.root.ctl(f"{EDIT} --config app:ttl=1")
    conflict = conflict_id(zone)

    described = fleet.root.ctl("describe conflict", conflict).out
    assert re.findall(rf"{CONFIGURATION}\.(\w+) +(\w+)-control +(\w+)-control +LATER_WRITE", described) == [
        ("port", "zone", "global"),
        ("ttl", "global", "zone"),
    ]
    assert console_page(fleet, "/domains/zone/conflicts").text.count("partly active") == 2
    [item] = conflict_items(zone)
    assert item.severity == attention_pb2.ATTENTION_SEVERITY_HIGH
    assert f"{CONFIGURATION}.port, {CONFIGURATION}.ttl" in item.cause
    entries = audit_entries(zone, "conflict.recorded")
    [entry] = (entry for entry in entries if entry.record.details["conflict"] == conflict)
    assert audited_changes(entry) == {(f"{CONFIGURATION}.port", "1", "2"), (f"{CONFIGURATION}.ttl", "2", "1")}
    assert f"overlap in {CONFIGURATION}.port" in merge_error(zone, conflict)

    zone.ctl(f"{EDIT} --config app:c=1")
    for at, option in ((fleet.root, "--dry-run"), (zone, "")):
        changes = at.ctl(f"set conflict --winner global-control {option}", conflict).out
        assert re.findall(rf"{CONFIGURATION}\.(\w+) +(\S+) +(\S+)", changes) == [("port", "2", "1")]
    assert config_of(zone, "zone/sip") == {"port": 1, "ttl": 1, "a": 1, "b": 1, "c": 1}
    assert not open_conflicts(zone)


def test_a_resolved_conflict_shows_the_value_in_effect(fleet: Fleet, zone: Controller) -> None:
    conflict = diverge(fleet, zone, "label node n1", "site=a rack=1 row=1", "site=b rack=2 row=2")
    zone.ctl("set conflict --winner global-control", conflict)
    zone.ctl("label node n1 rack=3 row- owner=noc")

    described = zone.ctl("describe conflict", conflict).out

    assert re.findall(r"^node_spec\.labels\.(\w+) +(\S+) +(.+?) *$", described, re.MULTILINE) == [
        ("rack", "3", "(a later edit)"),
        ("row", "-", "(a later edit)"),
        ("site", "a", "global-control"),
    ]
    assert "winner above" not in described


def test_choosing_a_side_of_a_role_binding_shows_the_resulting_role(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create role-binding zone/on-call --role operator --member user:bob")
    edit = "set role-binding zone/on-call"
    diverge(fleet, zone, edit, "--role domain-admin", "--role viewer --member user:bob --member user:frank")
    zone.ctl(f"{edit} --role domain-admin")

    for option in ("--dry-run", ""):
        changes = zone.ctl(f"set conflict --winner zone-control {option}", conflict_id(zone)).out
        assert re.search(r"role_binding.members +user:bob +user:bob, user:frank", changes)
        assert re.search(r"role_binding.role +DOMAIN_ADMIN +DOMAIN_ADMIN", changes)


def test_the_audit_entry_of_a_merge_names_the_sides_of_a_repeated_field(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create role-binding zone/on-call --role viewer --member user:a")
    diverge(fleet, zone, "set role-binding zone/on-call --member user:a --member", "user:b", "user:c")

    [entry] = audit_entries(zone, "conflict.merged")
    assert {change.old_value for change in entry.record.changes} == {
        "user:a, user:b (at global-control)",
        "user:a, user:c (at zone-control)",
    }


def test_only_the_side_whose_value_is_in_effect_decides_a_field(fleet: Fleet, zone: Controller) -> None:
    with partitioned(fleet, zone):
        for at, name in ((fleet.root, "a"), (zone, "b")):
            at.ctl(f"{EDIT} --config app:{name}=1 --config app:port={name}")
            at.ctl(f"label node n1 {name}=1")
            fleet.advance(seconds=1)
    decides, lost = history_pb2.EXPLANATION_ROLE_DECIDES, history_pb2.EXPLANATION_ROLE_LOST

    for field, expected in {
        "components.app.configuration.a": [(decides, "global-control")],
        "components.app.configuration.b": [(decides, "zone-control")],
        "components.app.configuration.port": [(decides, "zone-control"), (lost, "global-control")],
        "spec.labels.a": [(decides, "global-control")],
        "spec.labels": [(decides, "zone-control"), (decides, "global-control")],
    }.items():
        chain = zone.api.ExplainNode(node_pb2.ExplainNodeRequest(name="nodes/n1", field=field)).chain
        assert [(explanation.role, explanation.event.controller) for explanation in chain] == expected, field


def test_a_past_list_has_the_merges_and_contested_fields_of_that_time(fleet: Fleet, zone: Controller) -> None:
    diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")
    conflict = diverge(fleet, zone, "label node n1", "site=a", "site=b")
    zone.ctl("label node n1 rack=1")
    fleet.advance(seconds=1)
    request = conflict_pb2.ListConflictsRequest()
    listed = zone.api.ListConflicts(request).conflicts
    assert [(record.merged, len(record.fields)) for record in listed] == [(False, 1), (True, 0)]
    request.as_of_time.GetCurrentTime()
    fleet.advance(seconds=1)

    zone.ctl("set conflict --winner global-control", conflict)

    assert zone.api.ListConflicts(request).conflicts == listed


def test_choosing_the_current_winner_closes_the_conflict(fleet: Fleet, zone: Controller) -> None:
    conflict = diverge(fleet, zone, "label node n1", "site=a", "site=b")
    assert [item.severity for item in conflict_items(zone)] == [attention_pb2.ATTENTION_SEVERITY_LOW]

    zone.ctl("set conflict --winner zone-control", conflict)
    fleet.advance(seconds=5)

    assert zone.node("n1").spec.labels == {"site": "b"}
    assert not (open_conflicts(fleet.root))
    assert not (conflict_items(zone))


def test_a_win_by_a_protection_is_explained_and_can_be_lifted(fleet: Fleet, zone: Controller) -> None:
    conflict = diverge(fleet, zone, "set domain zone --yes --min-battery", "80", "20")

    assert "it is more protective" in zone.ctl("describe conflict", conflict).out
    [entry] = audit_entries(zone, "conflict.recorded")
    assert "global-control won over zone-control because it is more protective" in entry.record.message
    assert [item.severity for item in conflict_items(zone)] == [attention_pb2.ATTENTION_SEVERITY_HIGH]

    zone.ctl("set conflict --winner zone-control --yes", conflict)
    assert zone.ctl("get domain zone -o json").json["domain"]["spec"]["constraints"] == {"minBatteryPct": 20}
    assert "it is more protective" in zone.ctl("describe conflict", conflict).out


def test_an_invalid_merged_value_is_explained_and_resolved(fleet: Fleet, zone: Controller) -> None:
    at_root, at_zone = (" ".join(f"{side}{n}=x" for n in range(40)) for side in "ab")
    conflict = diverge(fleet, zone, "label node n1", at_root, at_zone)

    assert "(invalid)" in zone.ctl("get conflicts --open").out
    for text in (
        zone.ctl("describe conflict", conflict).out,
        console_page(fleet, "/domains/zone/conflicts").text,
        conflict_items(zone)[0].cause,
        audit_entries(zone, "conflict.recorded")[0].record.message,
        merge_error(zone, conflict),
    ):
        assert "more than 64 labels" in text

    zone.ctl("set conflict --winner global-control", conflict)
    assert {name[0] for name in zone.node("n1").spec.labels} == {"a", "s"}
    assert not open_conflicts(zone)


def test_all_stores_each_merged_value_once_and_skips_open_conflicts(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create node n2")
    zone.ctl("create node n3")
    with partitioned(fleet, zone):
        for at, label in ((fleet.root, "a"), (zone, "b")):
            at.ctl(f"{EDIT} --config app:{label}=1")
            at.ctl(f"label node n1 {label}=1")
            at.ctl(f"label node n2 {label}=1")
            at.ctl(f"label node n3 site={label}")
    zone.ctl("label node n2 c=1")
    fleet.advance(seconds=2)
    assert sorted(unstored_merges(zone)) == ["domains/zone/policies/sip", "nodes/n1"]

    stored = fleet.root.ctl("set conflict --keep-both --all")

    assert (stored.out.count("merged value stored"), len(audit_entries(zone, "MergeConflict"))) == (2, 2)
    assert "skips 1 open conflict" in stored.err
    assert not unstored_merges(zone)
    assert zone.node("n1").spec.labels == {"site": "depot", "a": "1", "b": "1"}
    assert config_of(zone, "zone/sip") == {"port": 5060, "a": 1, "b": 1}
    assert [conflict.resource for conflict in open_conflicts(zone)] == ["nodes/n3"]
    assert "already stored" in zone.ctl("set conflict --keep-both --all").err


def test_keep_both_on_an_old_merge_does_not_undo_a_later_change(fleet: Fleet, zone: Controller) -> None:
    merge = diverge(fleet, zone, "label node n1", "owner=noc", "shelf=3")
    diverge(fleet, zone, "label node n1", "owner=lab", "rack=1")

    zone.ctl("set conflict --keep-both", merge)

    assert zone.node("n1").spec.labels == {"site": "depot", "owner": "lab", "shelf": "3", "rack": "1"}
    assert not unstored_merges(zone)
    repeated = zone.ctl("set conflict --keep-both", merge).out
    assert repeated.startswith("merged value already stored in nodes/n1")


def test_a_bundle_review_tells_a_merge_from_a_conflict_and_all_waits_for_the_record(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    for policy in ("sip", "dns"):
        island.ctl(f"create policy island/{policy} --config app:port=1")
    island.send_bundle(root)
    root.ctl("set policy island/sip --config app:a=1 --yes")
    root.ctl("set policy island/dns --config app:port=2 --yes")
    fleet.advance(seconds=1)
    island.ctl("set policy island/sip --config app:b=1")
    island.ctl("set policy island/dns --config app:port=3")
    [bundle] = island.export_bundle(root)

    review = root.ctl("bundle import --dry-run", bundle).out
    assert len(re.findall(r"merge: the local edit of the policy by \S+ is kept\n", review)) == 1
    assert re.findall(r"conflict: the local edit by \S+ is replaced \((.*)\)", review) == [f"{CONFIGURATION}.port"]

    root.ctl("bundle import --yes", bundle)
    assert "cannot store 1 merged value" in root.ctl("set conflict --keep-both --all", code=ExitCode.FAILED).err


@pytest.mark.parametrize(
    "arguments", ["--keep-both", "--keep-both --all 51ab", "--winner a --all", "a b --winner a --etag 1"]
)
def test_an_ambiguous_selection_is_rejected(fleet: Fleet, arguments: str) -> None:
    fleet.root.ctl(f"set conflict {arguments}", code=ExitCode.USAGE)


def test_why_names_the_author_of_each_field(fleet: Fleet) -> None:
    fleet.add_node("n1")
    alice, bob = (fleet.add_user(name, "domain-admin") for name in ("alice", "bob"))
    fleet.root.ctl("create policy global/radio --config app:channel=6 --config app:power=1 --yes", user=alice)
    fleet.root.ctl("set policy global/radio --priority 1 --config app:power=2 --yes", user=bob)
    fleet.advance(seconds=10)

    for key, author, value in (("channel", alice, 6), ("power", bob, 2)):
        text = fleet.root.ctl(f"describe node n1 --why components.app.configuration.{key}").out
        assert f"this is the desired value; the node reports {value}\n" in text
        assert f"user:{author} " in text
