"""Each `souverixctl` verb has the output and exit code documented in docs/use/cli.md."""

import json
import random
import time
from pathlib import Path

import grpc
import pytest
import yaml

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import node_pb2
from tests.fleet.fleet import Fleet
from tools.lab.stubs import Stub


def first_column(table: str) -> list[str]:
    return [line.split()[0] for line in table.splitlines()]


def test_a_node_is_created_changed_moved_and_deleted_from_the_root(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    east, west = fleet.add_controller("east", region), fleet.add_controller("west", region)

    created = root.ctl("create node gw-1 --domain east --kind gateway --tag lab --wait-durable global")
    assert "node gw-1 created in east" in created.out
    assert "by east-control" in created.out
    assert first_column(root.ctl("get nodes --domain east --filter tags:lab").out) == ["ID", "gw-1"]

    assert "gw-1" in root.ctl("set desired-state gw-1 --version app=2.1.0 --config app:log=debug").out
    root.ctl("set node gw-1 --display-name 'Gateway One'")
    fleet.advance(seconds=1)
    described = root.ctl("describe node gw-1 -o wide").out
    for text in ("Gateway One", "target version: 2.1.0", "master of record: east-control"):
        assert text in described

    assert "west" in root.ctl("set placement gw-1 --domain west --reason rewired").out
    fleet.advance(seconds=3)
    assert {"west", "app=2.1.0"} <= set(root.ctl("get node gw-1").out.split())

    assert "deleted" in root.ctl("delete node gw-1").out
    fleet.advance(seconds=1)
    assert east.node_ids() == west.node_ids() == []


def test_a_domain_is_created_changed_and_deleted(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    region.ctl("create domain cell --parent region --kind cluster")
    assert "CLUSTER" in region.ctl("get domain cell").out

    region.ctl("set domain cell --display-name 'First cluster' --tag lab")
    assert "First cluster" in region.ctl("describe domain cell").out
    fleet.advance(seconds=1)
    assert first_column(fleet.root.ctl("get domains").out)[1:] == ["global", "region", "cell"]

    region.ctl("delete domain cell")
    region.ctl("get domain cell", code=ExitCode.NOT_FOUND)


def test_a_policy_round_trips_through_a_file_with_its_etag(fleet: Fleet) -> None:
    ctl, file = fleet.root.ctl, fleet.directory / "base.yaml"
    ctl("create policy global/base --version app=2.1.0 --config app:stir=on")
    printed = ctl("get policy global/base -o yaml").out
    assert yaml.safe_load(printed)["policy"]["spec"]["components"]["app"]["targetVersion"] == "2.1.0"

    file.write_text(printed.replace("2.1.0", "2.1.1"))
    ctl("set policy global/base -f", file)
    assert "2.1.1" in ctl("get policies").out

    stale = ctl("set policy global/base -f", file, code=ExitCode.CONFLICT)
    assert "ETAG_MISMATCH" in stale.err
    assert "next step" in stale.err
    assert "2.1.1" in ctl("describe policy global/base").out

    ctl("set policy global/base --enforced --policy-version v2")
    ctl("delete policy global/base")
    ctl("get policy global/base", code=ExitCode.NOT_FOUND)


def test_command_results_observations_and_blobs_are_shown_at_the_root(fleet: Fleet) -> None:
    ctl, region = fleet.root.ctl, fleet.add_controller("region", level="regional")
    fleet.add_node("edge-1", fleet.add_controller("zone", region))

    pinged = ctl("command ping edge-1 --text hello --wait").out
    assert "SUCCEEDED" in pinged
    assert "payload=hello" in pinged
    ctl("command refresh-inventory --domain region --subtree --wait")
    refreshed = ctl("command refresh-inventory edge-1 --at-most-once --wait -o json")
    delivery = refreshed.json
    assert delivery["state"] == "DELIVERY_STATE_SUCCEEDED"
    assert delivery["output"]["hostname"] == "edge-1"
    assert {"refresh-inventory", "AT_MOST_ONCE"} <= set(ctl("get commands").out.split())

    assert "inventory" in ctl("get observations edge-1").out
    file = fleet.directory / "packages.json"
    ctl("get blob edge-1 --name packages --out", file)
    packages = json.loads(file.read_text())
    assert {"debian", "python"} <= packages.keys()
    assert ctl("get blob", fleet.root.node("edge-1").inventory.blobs[0].digest).json == packages
    ctl("get blob", "sha256:" + "0" * 64, code=ExitCode.NOT_FOUND)


def test_a_command_to_an_offline_node_is_cancelled(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    fleet.add_controller("zone")
    ctl("create node absent --domain zone")
    command = ctl("command ping absent -o json").json["command"]["id"]
    assert "1/1" not in ctl("get commands --open").out
    waited = ctl("command ping absent --wait --wait-timeout 1s", code=ExitCode.TIMEOUT)
    assert "no result from 1 node (absent)" in waited.err

    assert "cancel" in ctl(f"command cancel {command} --reason 'not needed'").out

    assert "CANCELLED" in ctl(f"get command {command} -w", code=ExitCode.FAILED).out
    output = ctl("get command", command).out
    for text in ("CANCELLED", "cancellation requested", "not needed"):
        assert text in output
    described = ctl("describe command", command).out
    assert "cancel requested: yes" in described
    assert "cancel reason: not needed" in described
    document = ctl(f"get command {command} -o json").json["command"]
    assert document["cancelReason"] == "not needed"
    assert document["cancelPrincipal"] == document["principal"]
    assert document["cancelTime"]


def test_watches_print_existing_resources_and_then_changes(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create node existing")

    nodes = root.watch("get nodes -o json", meanwhile=lambda: root.ctl("create node added"))
    assert json.loads(nodes.splitlines()[0])["changed"]["id"] == "existing"
    assert "nodes/added" in nodes
    policies = root.watch("get policies -o json", meanwhile=lambda: root.ctl("create policy global/added"))
    assert "policies/added" in policies
    assert "audited" in root.watch("get audit", meanwhile=lambda: root.ctl("create node audited"))


def test_a_payload_is_uploaded_at_the_root_and_downloaded_in_a_zone(fleet: Fleet) -> None:
    root = fleet.root
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    file, copy = fleet.directory / "image", fleet.directory / "copy"
    file.write_bytes(random.Random(1).randbytes(2_000_000))
    options = f"--kind files --component image --component-version 1 --payload {file}"

    declared = root.ctl(f"create artifact global/declared {options} --no-upload -o json").json
    digest = declared["artifact"]["spec"]["digest"]
    assert "ABSENT" in root.ctl("get payload", digest).out
    assert f"uploaded {file}" in root.ctl(f"create artifact global/uploaded {options}").err
    assert "PRESENT" in root.ctl("get payload", digest).out
    assert root.ctl("create payload", file).out.split()[0] == digest

    fleet.advance(seconds=1)
    zone.ctl(f"get payload {digest} --out", copy)
    assert copy.read_bytes() == file.read_bytes()

    for controller in (root, zone):
        controller.ctl("delete payload --force", digest)
        controller.ctl("delete payload", digest, code=ExitCode.NOT_FOUND)
    zone.ctl("get payload --out -", "sha256:" + "0" * 64, code=ExitCode.NOT_FOUND)


def test_federation_status_shows_the_tree_peers_and_streams(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)

    status = root.ctl("federation status").out
    assert "global-control" in status
    assert "└── zone" in status
    assert set(root.ctl("federation status -o json").json) == {"status", "availability", "topology", "peers"}
    assert "term 1.1" in root.ctl("federation status").out
    assert "global-control" in zone.ctl("get peers").out
    assert "telemetry" in zone.ctl("get streams").out
    assert "in sync" in zone.ctl("federation sync-now").out
    assert "no parent" in root.ctl("federation sync-now", code=ExitCode.CONFLICT).err


def test_the_audit_log_records_a_rejected_forwarded_write(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create policy zone/base --policy-version v1")
    fleet.advance(seconds=1)

    root.ctl("set policy zone/base --policy-version v2 --etag stale", code=ExitCode.CONFLICT)
    fleet.advance(seconds=1)

    rejected = zone.ctl("get audit --by user:alice --outcome rejected").out
    assert "ETAG_MISMATCH" in rejected
    assert "controller:global-control" in rejected
    assert "0 corrupt" in zone.ctl("audit verify --all-lanes").out
    assert all(stream["intact"] for stream in root.ctl("audit verify -o json").json["streams"])


def test_exit_codes_identify_the_error(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    zone.ctl("get nodes --no-such-option", code=2)
    zone.ctl("create node 'Not An Id'", code=2)
    zone.ctl("get node missing", code=3)
    zone.ctl("create node twice")
    zone.ctl("create node twice", code=4)
    assert "PERMISSION_DENIED" in zone.ctl("create policy global/base", code=5).err
    zone.stop()
    assert "next step" in zone.ctl("get nodes", code=6).err

    (fleet.directory / "users/contexts.toml").unlink()
    assert (
        "TLS is required to connect to the non-loopback address"
        in fleet.ctl("--server=192.0.2.1:7400", "get", "nodes", code=2).err
    )


def test_a_conflict_is_listed_described_and_resolved(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("set domain zone --conflict-strategy master-wins")
    zone.ctl("create policy zone/contended --policy-version v0")
    fleet.advance(seconds=1)

    fleet.partition(zone)
    fleet.advance(seconds=1)
    assert "DISCONNECTED" in root.ctl("get peers").out
    zone.ctl("set policy zone/contended --policy-version by-the-zone")
    assert "unconfirmed" in root.ctl("set policy zone/contended --policy-version by-the-root").err
    fleet.heal(zone)
    fleet.advance(seconds=10)

    assert "contended" in zone.ctl("get conflicts --open").out
    [conflict] = zone.ctl("get conflicts --open -o json").json["conflicts"]
    conflict_id = conflict["name"].removeprefix("conflicts/")
    described = zone.ctl("describe conflict", conflict_id).out
    for text in (zone.id, root.id, "it was written by the master-of-record", "by-the-zone"):
        assert text in described

    zone.ctl(f"set conflict {conflict_id} --winner {root.id}")
    assert zone.ctl("get conflicts --open -o json").json == {}
    assert "by-the-root" in zone.ctl("get policy zone/contended").out


def test_authority_is_transferred_and_shown(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    fleet.add_controller("zone", region)
    assert "zone-control" in root.ctl("get authority zone").out

    transfer = "federation transfer-authority zone --to"
    assert "nobody-control" in region.ctl(transfer, "nobody-control", code=ExitCode.NOT_FOUND).err
    region.ctl(f"{transfer} region-control --force", code=ExitCode.USAGE)
    assert "region-control" in region.ctl(f"{transfer} region-control --reason repairs --wait").out

    assert "1.1.2" in region.ctl("get authority zone").out
    assert "repairs" in region.ctl("describe domain zone").out
    fleet.advance(seconds=1)
    assert "1.1.2" in root.ctl("get authority zone").out


def test_yaml_output_keeps_integers_and_can_be_read_back(fleet: Fleet, tmp_path: Path) -> None:
    fleet.root.ctl("create policy global/radio --config app:channel=36 --config app:limits=[0.5,1e30]")
    file = tmp_path / "policy.yaml"
    file.write_text(fleet.root.ctl("get policy global/radio -o yaml").out)

    assert "channel: 36\n" in file.read_text()
    fleet.root.ctl("diff -f", file)


def test_stale_response_lists_only_domains_that_the_user_can_read(fleet: Fleet) -> None:
    for name in ("east", "west"):
        fleet.add_air_gapped_controller(name)
    viewer = fleet.add_user("vera", "viewer", "east")

    assert "sync with east, west)" in fleet.root.ctl("get policies").err
    assert "sync with east)" in fleet.root.ctl("get policies", user=viewer).err


def test_a_current_read_reveals_nothing_about_other_zones(fleet: Fleet) -> None:
    fleet.add_controller("east")
    fleet.add_air_gapped_controller("west")
    viewer = fleet.add_user("vera", "viewer", "east")
    stub, current = Stub(fleet.root.channel(viewer)), [("souverix-read", "current")]

    everything = node_pb2.WatchNodesRequest(domain="global", include_subtree=True)
    with pytest.raises(grpc.RpcError) as denied:
        next(stub.WatchNodes(everything, metadata=current))
    assert denied.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert "west" not in fleet.root.ctl("get policies --current", user=viewer).err


def test_audit_timestamp_always_includes_milliseconds(fleet: Fleet) -> None:
    fleet.clock.block(seconds=(-time.time_ns() % 10**9) / 1e9)
    fleet.root.ctl("create policy global/radio --config app:channel=36 --yes")

    assert ".000Z " in fleet.root.ctl("get audit --action create --limit 1").out


def test_aborting_a_stable_revision_reports_that_it_was_not_aborted(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    fleet.root.ctl("rollout pause global/sip")

    result = fleet.root.ctl("rollout abort global/sip")

    assert "rollout global/sip was not aborted" in result.out
    assert "already stable" in result.out
    assert "souverixctl rollout undo global/sip" in result.err


def test_self_approval_error_suggests_another_approver(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --config app:port=1 --needs-approval --yes")

    error = fleet.root.ctl("rollout approve global/sip", code=ExitCode.DENIED).err

    assert "ask a user who is not an author" in error
    assert "whoami" not in error


def test_describe_command_shows_an_action_without_parameters(fleet: Fleet) -> None:
    fleet.add_node("n1")
    command = fleet.root.ctl("command apply-desired n1 -o json").json["command"]["id"]

    assert "action:\n  apply desired state\n" in fleet.root.ctl("describe command", command).out


def test_drift_explanation_is_printed_as_indented_lines(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("set domain global --observe-only")
    fleet.root.ctl("create policy global/sip --config app:port=1 --yes")
    fleet.advance(seconds=5)

    value = fleet.root.ctl("describe node n1 --why drift").out.partition("\n\n")[0]

    assert value.startswith("drift:\n  ")
    assert "field: port" in value
    assert '{"' not in value


@pytest.mark.smoke("Supply chain")
def test_an_unsigned_artifact_states_whether_it_can_be_deployed(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    options = f"--kind package --component app --digest sha256:{'a' * 64} --component-version"

    output = ctl(f"create artifact global/app-1 {options} 1").out
    assert "requires SIGNATURE" not in output
    assert "global allows unverified versions" in output

    ctl("set supply-policy global --gate enforce")
    assert "global rejects unverified versions" in ctl(f"create artifact global/app-2 {options} 2").out


@pytest.mark.parametrize(
    ("command", "change", "later_change"),
    [
        ("set policy global/sip", "--config app:port=2", "--config app:port=3"),
        ("set policy global/sip", "--unset-config app:port", "--config app:port=3"),
        ("set desired-state n1", "--config app:port=2", "--config app:ttl=3"),
        ("label node n1", "site=a", "rack=b"),
    ],
)
def test_a_read_modify_write_is_retried_with_its_request_id(
    fleet: Fleet, command: str, change: str, later_change: str
) -> None:
    root = fleet.root
    root.ctl("create policy global/sip --config app:port=1 --yes")
    root.ctl("create node n1 --domain global")

    def write() -> dict[str, object]:
        return dict(root.ctl(f"{command} {change} --request-id once -o json").json["receipt"])

    repeated = write() | {"repeatedRequest": True}
    assert write() == repeated
    root.ctl(f"{command} {later_change}")
    assert write() == repeated
    reused = root.ctl(f"{command} {later_change} --request-id once", code=None)
    assert "already used for a different request" in reused.err


def test_a_request_id_is_not_reused_for_another_resource_or_file_content(fleet: Fleet, tmp_path: Path) -> None:
    root, file = fleet.root, tmp_path / "app.yaml"
    root.ctl("create node n1 --domain global")
    root.ctl("create node n2 --domain global")

    def write(node: str, content: str) -> str:
        file.write_text(content)
        command = f"set desired-state {node} --request-id once --config-file app={file}"
        return root.ctl(command, code=None).err

    write("n1", "port: 1")
    assert "was already applied" in write("n1", "port: 1")
    assert "different request" in write("n1", "port: 2")
    assert "different request" in write("n2", "port: 1")
