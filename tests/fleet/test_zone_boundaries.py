"""A zone respects its parent's sync limits and does not send restricted data upstream."""

from pathlib import Path

from souverix.trust.documents import sha256_digest
from souverix.v1 import controller_pb2, node_pb2
from souverix.v1.child_limit_pb2 import LIMITED_DATA_REPORTS
from tests.fleet.console import console_page
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import create_policy, only_peer, policy_versions


def write_revisions(zone: Controller, revisions: range) -> None:
    """Writes node configurations of 4 kB each, which is much more than their audit entries."""
    node = node_pb2.Node(name="nodes/edge-1")
    for number in revisions:
        node.desired_state.components["app"].configuration.update({"revision": number, "padding": "x" * 4000})
        zone.api.UpdateNode(node_pb2.UpdateNodeRequest(node=node))


def revision(at: Controller) -> int:
    return int(at.node("edge-1").desired_state.components["app"].configuration.fields["revision"].number_value)


def test_a_flooding_zone_is_throttled_but_its_policies_still_arrive(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set domain global --child-limit", "zone bytes=100kB")
    zone.ctl("create node edge-1")

    write_revisions(zone, range(1, 41))
    fleet.advance(seconds=5)
    # The frame that exceeds the limit is accepted in full. Only later writes are certain to wait.
    write_revisions(zone, range(41, 61))
    create_policy(zone, "zone/urgent")
    fleet.advance(seconds=30)

    assert policy_versions(root, "zone") == {"urgent": "v1"}
    assert revision(root) < revision(zone) == 60
    [wait] = only_peer(zone).limit_waits
    assert wait.data == LIMITED_DATA_REPORTS
    assert "100000 bytes" in wait.reason
    assert wait.HasField("until_time")
    assert "throttled until" in root.ctl("get peers").out
    [item] = root.ctl("get attention --kind child-limit -o json").json["items"]
    assert "zone" in item["title"]

    root.restart()
    fleet.advance(seconds=10)
    assert only_peer(root).state == controller_pb2.PEER_STATE_LIVE
    assert only_peer(zone).state == controller_pb2.PEER_STATE_CATCHING_UP
    assert only_peer(zone).limit_waits
    assert revision(root) < 60

    root.ctl("set domain global --child-limit none")
    fleet.advance(seconds=10)
    assert revision(root) == 60
    assert not only_peer(zone).limit_waits


def test_restricted_data_is_omitted_upstream_with_an_explanation(fleet: Fleet, tmp_path: Path) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.use_local_admin(zone)
    explanation = "restricted to zone by its data policy"
    zone.ctl("set domain zone --restrict-data observations")
    fleet.add_node("edge-1", zone)
    fleet.advance(seconds=10)

    assert zone.node("edge-1").inventory.blobs
    assert not zone.node("edge-1").restricted_data
    assert root.node("edge-1").HasField("actual_state")
    assert not root.node("edge-1").HasField("inventory")
    assert {kept.domain for kept in root.node("edge-1").restricted_data} == {"zone"}
    assert f"observations are {explanation}" in root.ctl("describe node edge-1").out
    assert "restricted to zone by its data policy" in console_page(fleet, "/nodes/edge-1").text

    zone.ctl("set domain zone --restrict-data blobs")
    fleet.advance(seconds=10)
    zone.send_bundle(root, "--full")
    get_blob = ("get", "blob", root.node("edge-1").inventory.blobs[0].digest, "--out", tmp_path / "blob")
    assert "restricted to domain zone by a data policy" in root.ctl(*get_blob, code=3).err
    zone.ctl(*get_blob)


def test_exporting_a_restricted_payload_is_rejected_and_audited(fleet: Fleet, tmp_path: Path) -> None:
    zone, payload = fleet.add_controller("zone"), tmp_path / "firmware.bin"
    fleet.use_local_admin(zone)
    payload.write_bytes(b"firmware")
    zone.ctl("set domain zone --restrict-data payloads")
    zone.ctl("create payload", payload)

    export = ("bundle", "export", "--to", fleet.root.id, "--out", tmp_path / "stick")
    assert "DATA_RESTRICTED" in zone.ctl(*export, "--with-payload", sha256_digest(b"firmware"), code=5).err
    assert "DATA_RESTRICTED" in zone.ctl("get audit -o json").out
