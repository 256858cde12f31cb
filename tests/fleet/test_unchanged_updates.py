"""An update changes only the fields that differ, and closes only the conflicts that it names."""

from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import node_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.levels import restart_at_level
from tests.fleet.replication import open_conflicts

SET_RADIO = "set policy zone/radio --yes --config"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    zone = fleet.add_controller("zone")
    zone.ctl("create policy zone/radio --config app:power=20 --config app:band=3 --yes")
    zone.ctl("create node n1 --domain zone")
    return zone


def diverge(fleet: Fleet, zone: Controller, at_zone: list[str], at_root: list[str]) -> list[str]:
    """Runs commands on both sides of a partition, the root's last, reconnects, and returns the root's output."""
    fleet.advance(seconds=3)
    fleet.partition(zone)
    fleet.advance(seconds=15)
    for command in at_zone:
        zone.ctl(command)
    fleet.advance(seconds=1)
    outputs = [fleet.root.ctl(command).out for command in at_root]
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    return outputs


def read_spec(at: Controller, resource: str) -> Any:
    return next(iter(at.ctl(f"describe {resource} -o json").json.values()))["spec"]


def label_request(node: str, **labels: str) -> node_pb2.UpdateNodeRequest:
    return node_pb2.UpdateNodeRequest(
        node={"name": f"nodes/{node}", "spec": {"labels": labels}}, update_mask={"paths": ["spec.labels"]}
    )


def test_every_kind_prints_unchanged(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create node n1")
    ctl("create policy global/radio --config app:power=20")
    ctl("create role-binding global/on-call --role viewer --member user:bob")
    commands = {
        "set policy global/radio --config app:power=5": "policy global/radio",
        "label node n1 rack=r1": "node n1",
        "set desired-state n1 --config app:port=1": "node n1",
        "set domain global --label cost-centre=42": "domain global",
        "set role-binding global/on-call --member user:carol": "role binding global/on-call",
        "set supply-policy global --severity-limit high": "supply policy global",
        "set attestation-policy global --pin kernel": "attestation policy global",
    }
    for command, resource in commands.items():
        first, dry_run, second = (ctl(f"{command} {option}").out for option in ("", "--dry-run", ""))

        assert "unchanged" not in first
        assert "would change nothing" in dry_run
        assert second.startswith(f"{resource} unchanged")

    ctl("create node n2")
    assert "1 node changed, 1 unchanged" in ctl("label nodes --domain global rack=r1 --yes").err
    ctl("delete policy global/radio")
    assert "created" in ctl("create policy global/radio --config app:power=5").out


def test_repeating_a_value_overrules_neither_an_edit_nor_a_deletion(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("label node n1 rack=r1")
    edit, deletion = f"{SET_RADIO} app:power=5", "delete node n1"

    outputs = diverge(fleet, zone, [edit, deletion], [f"{SET_RADIO} app:power=20", "label node n1 rack=r1"])

    assert all("unchanged" in output for output in outputs)
    assert read_spec(fleet.root, "policy zone/radio")["components"]["app"]["configuration"]["power"] == 5
    assert fleet.root.node_ids() == zone.node_ids() == []
    assert not open_conflicts(fleet.root)


def test_repeating_a_value_does_not_rank_an_earlier_edit_above_a_deletion(fleet: Fleet, zone: Controller) -> None:
    fleet.advance(seconds=3)
    fleet.partition(zone)
    fleet.advance(seconds=15)
    fleet.root.ctl("label node n1 rack=r1")

    diverge(fleet, zone, ["delete node n1"], ["label node n1 rack=r1"])

    assert fleet.root.node_ids() == []
    assert len(open_conflicts(fleet.root)) == 1


def test_commands_that_send_whole_lists_change_only_what_differs(fleet: Fleet, zone: Controller) -> None:
    members, freezes = "set role-binding zone/noc --member user:ann", "set domain zone"
    first, second, third = (f"--freeze '2099-0{month}-01/2099-0{month}-02 {month}'" for month in (1, 2, 3))
    supply_policy = fleet.directory / "supply.yaml"
    supply_policy.write_text("spec: {severityLimit: VULNERABILITY_SEVERITY_HIGH, allowUnknownSeverity: true}")
    zone.ctl("create role-binding zone/noc --role viewer --member user:ann --member user:bob")
    zone.ctl(f"{freezes} {first}")
    zone.ctl("set supply-policy zone --severity-limit high")

    diverge(
        fleet,
        zone,
        [members, f"{freezes} {second}", "set supply-policy zone --severity-limit low"],
        [
            f"{members} --member user:bob --member user:eve",
            f"{freezes} {first} {third}",
            f"set supply-policy zone -f {supply_policy}",
        ],
    )

    assert sorted(read_spec(zone, "role-binding zone/noc")["members"]) == ["user:ann", "user:eve"]
    assert sorted(freeze["reason"] for freeze in read_spec(zone, "domain zone")["freezes"]) == ["2", "3"]
    expected_policy = {"severityLimit": "VULNERABILITY_SEVERITY_LOW", "allowUnknownSeverity": True}
    assert read_spec(zone, "supply-policy zone") == expected_policy
    assert not open_conflicts(zone)


@pytest.mark.parametrize("command", [f"{SET_RADIO} app:", "set desired-state n1 --config app:", "label node n1 "])
def test_only_a_command_that_names_a_contested_field_closes_its_conflict(
    fleet: Fleet, zone: Controller, command: str
) -> None:
    zone.ctl(f"{command}band=3")
    diverge(fleet, zone, [f"{command}power=5"], [f"{command}power=30"])
    [conflict] = open_conflicts(zone)

    repetition, other_edit = fleet.root.ctl(f"{command}band=3"), fleet.root.ctl(f"{command}band=4")
    assert "unchanged" in repetition.out
    assert "conflict" not in repetition.err + other_edit.err
    assert [still_open.name for still_open in open_conflicts(zone)] == [conflict.name]

    decision = fleet.root.ctl(f"{command}power=30")
    assert "unchanged" not in decision.out
    assert f"closed conflict {conflict.name.removeprefix('conflicts/')}" in decision.err
    assert not open_conflicts(zone)


def test_the_console_editor_leaves_the_conflict_of_another_field_open(fleet: Fleet, zone: Controller) -> None:
    diverge(fleet, zone, [f"{SET_RADIO} app:power=5"], [f"{SET_RADIO} app:power=30"])
    document = "policy: {name: zone/radio, spec: {components: {app: {configuration: {power: 30, band: 4}}}}}"
    edit = {"document": document, "reason": "test"}

    page = console_page(fleet, "/do/edit-policy?name=domains/zone/policies/radio", edit, edit)

    assert "The policy was saved" in page.text
    assert open_conflicts(zone)


def test_the_console_says_that_nothing_was_changed(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/radio --config app:power=20")

    page = console_page(fleet, "/do/remove-strategy?name=domains/global/policies/radio&reason=test", {})

    assert "nothing was changed" in page.text


def test_an_unchanged_update_waits_for_durability(fleet: Fleet, zone: Controller) -> None:
    command = f"{SET_RADIO} app:power=20 --wait-durable global --timeout 5s"
    assert "durable at zone, global" in zone.ctl(command).out
    fleet.partition(zone)
    assert "unchanged" in zone.ctl(command, code=ExitCode.TIMEOUT).out


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_each_item_of_a_batch_has_its_own_outcome(fleet: Fleet, zone: Controller, is_forwarded: bool) -> None:
    zone.ctl("create node n2 --domain zone")
    zone.ctl("label node n1 rack=r1")
    fleet.advance(seconds=3)
    api, items = (fleet.root if is_forwarded else zone).api, [label_request(node, rack="r1") for node in ("n1", "n2")]

    for options in ({"validate_only": True}, {"request_id": "first"}, {"request_id": "first"}):
        reply = api.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=items, **options))
        assert [result.receipt.unchanged for result in reply.results] == [True, False]


def test_a_retry_reports_the_outcome_of_the_first_attempt(fleet: Fleet) -> None:
    fleet.root.ctl("create node n1")
    for request_id, is_unchanged in (("a", False), ("b", True), ("a", False), ("b", True)):
        assert ("unchanged" in fleet.root.ctl("label node n1 rack=r1 --request-id", request_id).out) == is_unchanged


def test_the_cli_of_the_first_release_gets_no_unknown_field(fleet: Fleet) -> None:
    fleet.root.ctl("create node n1")
    request, old_cli = label_request("n1"), [("souverix-client", "command-line")]
    batch = node_pb2.BatchUpdateNodesRequest(items=[request])

    assert fleet.root.api.UpdateNode(request).receipt.unchanged
    assert not fleet.root.api.UpdateNode(request, metadata=old_cli).receipt.unchanged
    assert not fleet.root.api.BatchUpdateNodes(batch, metadata=old_cli).results[0].receipt.unchanged


def test_an_update_is_not_called_unchanged_while_a_controller_lags(fleet: Fleet, zone: Controller) -> None:
    restart_at_level(fleet, 1, zone)

    assert "policy zone/radio changed" in fleet.root.ctl(f"{SET_RADIO} app:power=20").out
