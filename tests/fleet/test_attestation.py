"""An attestation policy at the root applies to the nodes of a zone."""

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import Fleet


def test_a_changed_file_quarantines_the_node_until_it_is_verified_again(fleet: Fleet) -> None:
    measured = fleet.directory / "gateway.conf"
    measured.write_text("mode = strict\n")
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone, settings={"measured_files": [str(measured)]})

    root.ctl("set attestation-policy global --pin agent.program --pin files --on-failure quarantine")
    fleet.advance(seconds=10)
    trust = root.ctl("get node edge-1 -o json").json["node"]["trust"]
    assert trust["runtimeAttestation"]["integrityState"] == "INTEGRITY_STATE_VERIFIED"

    measured.write_text("mode = open\n")
    failed = root.ctl("create attestation edge-1 --wait", code=ExitCode.FAILED)
    assert "BASELINE_MISMATCH" in failed.out
    assert str(measured) in failed.out
    fleet.advance(seconds=3)
    assert root.node_ids("phase = QUARANTINED") == ["edge-1"]
    assert [item.resource for item in zone.attention("ATTESTATION_FAILED")] == ["nodes/edge-1"]
    release = "set lifecycle edge-1 release-from-quarantine --reason fixed"
    assert "has not been verified since" in root.ctl(release, code=ExitCode.CONFLICT).err

    measured.write_text("mode = strict\n")
    root.ctl("create attestation edge-1 --wait")
    root.ctl(release)
    fleet.advance(seconds=3)
    assert zone.node_ids("phase = ACTIVE") == ["edge-1"]

    history = root.ctl("get events edge-1 --kind attestation -o json").json["events"]
    states = [event["state"] for event in history]
    assert states == ["VERIFIED", "FAILED", "VERIFIED"]
    entries = zone.ctl("get audit --outcome denied -o json").json["entries"]
    [denial] = [entry["record"] for entry in entries if entry["record"]["action"] == "node.attest"]
    assert "quarantined" in denial["message"]
