"""A node's trust score at the root follows hardware changes, partitions and revocations two levels downstream."""

import csv
import re
from datetime import UTC, datetime

import pytest

from souverix.trust.certificates import fingerprint
from souverix.trust.files import TrustFiles
from souverix.v1 import node_pb2, supply_chain_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.runtime import Host


@pytest.fixture
def node(fleet: Fleet) -> Host:
    """An attested node, `edge-1`, in a zone of a region."""
    fleet.root.ctl("set attestation-policy global --pin agent.program")
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    zone.ctl("create node edge-1")
    node = fleet.add_node("edge-1", zone)
    fleet.advance(seconds=10)  # The root learns that the region has reached its new zone.
    return node


def assert_trust(controller: Controller, score: float, *reasons: str) -> None:
    """Asserts that the node list and the twin agree on the score and its reasons."""
    trust = controller.node("edge-1").trust
    assert trust.trust_score == score
    assert {entry.reason for entry in trust.reasons} >= set(reasons)
    request = node_pb2.ListNodesRequest(filter=f"trust = {score}", order_by="trust", view=node_pb2.NODE_VIEW_FULL)
    [listed] = controller.api.ListNodes(request).nodes
    assert listed.trust.reasons == trust.reasons


def table_row(controller: Controller, *columns: str) -> list[str]:
    [row] = csv.DictReader(controller.ctl("get nodes -o csv").out.splitlines())
    return [row[column] for column in columns]


def test_changed_hardware_lowers_the_score_until_it_is_accepted(fleet: Fleet, node: Host) -> None:
    root = fleet.root
    node.hardware.replace_board(serial="S 2")
    node.restart()
    fleet.advance(seconds=5)
    assert_trust(root, 0.25, "HARDWARE_MISMATCH")
    assert [item.resource for item in root.attention("HARDWARE_MISMATCH")] == ["nodes/edge-1"]

    [accept] = re.findall("to accept the change: souverixctl (.*)", root.ctl("describe node edge-1").out)
    root.ctl(accept)
    fleet.advance(seconds=5)
    assert_trust(root, 1)
    check = root.node("edge-1").supply_chain.hardware_check
    assert check.state == supply_chain_pb2.HARDWARE_STATE_AS_REGISTERED
    assert not root.attention("HARDWARE_MISMATCH")


def test_a_partition_lowers_the_score_and_marks_values_as_unknown(fleet: Fleet, node: Host) -> None:
    root, zone = fleet.root, node.upstream
    assert zone is not None
    twin = root.node("edge-1")
    assert set(twin.connectivity.unknown) == {"last_seen_time", "quality.rtt"}
    heartbeat_ms = twin.actual_state.runtime.last_heartbeat_time.ToMilliseconds()
    assert 0 < heartbeat_ms < twin.drift.last_evaluated_time.ToMilliseconds()
    assert twin.drift.last_sync_time == twin.connectivity.last_sync_time
    assert table_row(root, "SEEN", "HEALTH", "TRUST") == ["connected", "OK", "1"]

    fleet.partition(zone)
    fleet.advance(seconds=15)
    assert_trust(root, 0.75, "NOT_CURRENT")
    assert {"return_eta", "next_sync_time"} < set(root.node("edge-1").connectivity.unknown)
    assert re.fullmatch(r"was LIVE \d+s ago was OK", " ".join(table_row(root, "MODE", "HEALTH")))

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert_trust(root, 1)


def test_revocations_zero_the_score_but_not_its_history(fleet: Fleet, node: Host) -> None:
    root, before = fleet.root, datetime.now(UTC)
    leaf, zone_ca, *_ = TrustFiles.in_directory(node.data_dir / "tls").read().certificates
    fleet.advance(seconds=1)

    root.ctl(f"pki revoke --reason stolen --domain zone --serial {leaf.serial_number:x}")
    fleet.advance(seconds=3)
    assert_trust(root, 0, "CERTIFICATE_REVOKED")

    root.ctl(f"pki revoke --reason stolen --domain region --fingerprint {fingerprint(zone_ca)}")
    fleet.advance(seconds=3)
    assert_trust(root, 0, "AUTHORITY_REVOKED")

    assert root.node("edge-1", as_of_time=before).trust.trust_score == 1
    assert root.node("edge-1", as_of_time=datetime.now(UTC)).trust.trust_score == 0
