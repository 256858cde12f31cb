"""A node's lifecycle, from enrollment to an emergency wipe."""

from typing import Any

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import lifecycle_pb2, node_pb2
from tests.fleet.fleet import Controller, Fleet


def timeline(controller: Controller) -> list[Any]:
    request = node_pb2.ListEventsRequest(node="edge-1", aspects=["lifecycle"])
    return [event.record.document for event in reversed(controller.api.ListEvents(request).events)]


def test_a_node_is_activated_automatically_and_quarantined_from_the_root(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)

    again = root.ctl("set lifecycle edge-1 activate", code=ExitCode.CONFLICT)
    assert "FAILED_PRECONDITION" in again.err
    root.ctl("set lifecycle edge-1 quarantine --reason 'seal broken' --exit-condition 'new seal'")
    fleet.advance(seconds=1)

    phases = [state["phase"].removeprefix("LIFECYCLE_PHASE_") for state in timeline(zone)]
    assert phases == ["PROVISIONING", "ENROLLED", "ACTIVE", "QUARANTINED"]
    assert timeline(root) == timeline(zone)
    _, enrolled, activated, _ = timeline(zone)
    assert enrolled["reason"].startswith("agent admitted: ")
    assert activated["reason"].startswith("agent reported health ")
    assert enrolled["decided_by"] == activated["decided_by"] == "controller:zone-control"


def test_a_lost_node_wipes_itself_when_it_returns_with_an_expired_certificate(fleet: Fleet) -> None:
    root, node = fleet.root, fleet.add_node("edge-1")
    identity = node.data_dir / "tls/identity.pem"
    node.stop()
    root.ctl("set lifecycle edge-1 start-emergency-decommission --reason stolen")
    fleet.clock.block(seconds=3 * 86_400)
    fleet.advance(seconds=3)
    assert root.node("edge-1").lifecycle.wipe_not_confirmed
    assert identity.exists()

    node.start()
    fleet.advance(seconds=10)

    assert root.node("edge-1").lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_RETIRED
    assert not identity.exists()
