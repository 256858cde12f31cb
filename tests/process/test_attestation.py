"""Attestation with real processes, operated from the level above."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

REGION, ZONE, NODE = "region-a", "edge-zone-a1", "a1-gw-1"


def test_a_changed_file_quarantines_its_node_until_it_is_verified_again(tmp_path: Path) -> None:
    measured = tmp_path / "gateway.conf"
    measured.write_text("mode = strict\n")
    plans = [
        DomainPlan(REGION, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, REGION, log="sqlite"),
    ]
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        federation.start_agent(ZONE, NODE, "--measure", str(measured))
        above, zone = Ctl(federation.address(REGION)), Ctl(federation.address(ZONE))

        def node(at: Ctl) -> Any:
            # Until the node is known there, the program says so by its exit code.
            listed = at("get", "nodes", "--domain", ZONE, "-o", "json").json.get("nodes", [])
            return next((each for each in listed if each["id"] == NODE), {})

        def state(at: Ctl) -> str:
            attested = node(at).get("trust", {}).get("runtimeAttestation", {})
            return str(attested.get("integrityState", "")).removeprefix("INTEGRITY_STATE_")

        def phase(at: Ctl) -> str:
            return str(node(at).get("lifecycle", {}).get("phase", ""))

        wait_until(lambda: phase(above) == "LIFECYCLE_PHASE_ACTIVE", "the node is active")
        # Declared above the zone, it holds in it; the first values are believed.
        above(
            "set", "attestation-policy", REGION, "--pin", "agent.program", "--pin", "files",
            "--on-failure", "quarantine",
        )  # fmt: skip
        wait_until(lambda: state(above) == "VERIFIED", "the node is verified, also seen from above")

        measured.write_text("mode = open\n")
        failed = above("create", "attestation", NODE, "--wait", code=1)
        assert "NOT_AS_PINNED" in failed.out
        assert str(measured) in failed.out
        wait_until(lambda: phase(above) == "LIFECYCLE_PHASE_QUARANTINED", "it is quarantined")
        items = zone("get", "attention", "--kind", "attestation-failed", "-o", "json").json["items"]
        assert [each["resource"] for each in items] == [f"nodes/{NODE}"]
        release = ("set", "lifecycle", NODE, "release-from-quarantine", "--reason", "mended")
        assert "not verified since" in above(*release, code=4).err

        measured.write_text("mode = strict\n")
        above("create", "attestation", NODE, "--wait")
        above(*release)
        wait_until(lambda: phase(zone) == "LIFECYCLE_PHASE_ACTIVE", "it was released")
        history = above("get", "history", NODE, "--type", "attestation", "-o", "json").json[
            "events"
        ]
        assert [each["document"]["state"].removeprefix("INTEGRITY_STATE_") for each in history] == [
            "VERIFIED",
            "FAILED",
            "VERIFIED",
        ]
        entries = zone("get", "audit", "-o", "json").json["entries"]
        verdicts = [e["record"] for e in entries if e["record"]["action"] == "node.attest"]
        denied = [each for each in verdicts if each["outcome"] == "AUDIT_OUTCOME_DENIED"]
        assert ["quarantined" in each["message"] for each in denied] == [True]


PROGRAM = """\
#!/bin/sh
echo {version}
"""


def test_an_update_changes_what_it_states_and_nothing_beside_it(tmp_path: Path) -> None:
    program, beside, new = (tmp_path / name for name in ("gateway", "beside.conf", "gateway-2.0"))
    program.write_text(PROGRAM.format(version="1.0"))
    program.chmod(0o755)
    new.write_text(PROGRAM.format(version="2.0"))
    beside.write_text("mode = strict\n")
    settings = tmp_path / "node.toml"
    settings.write_text(f"""\
component_type = "gateway"
measured_files = ["{program}", "{beside}"]
[components.gateway]
updater = "template"
environment = {{ PROGRAM = "{program}", CONFIG = "{tmp_path / "config.json"}", RESTART = "true" }}
healthy_s = 0.5
""")
    plans = [DomainPlan(ZONE, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        federation.start_agent(ZONE, NODE, "--config", str(settings))
        zone = Ctl(federation.address(ZONE))

        def version() -> str:
            (node,) = zone("get", "nodes", "-o", "json").json["nodes"]
            return str(node.get("actualState", {}).get("reportedVersion", ""))

        wait_until(lambda: zone.run("describe", "node", NODE).code == 0, "the node is known")
        wait_until(lambda: version() == "1.0", "the node runs the first version")
        zone("set", "attestation-policy", ZONE, "--pin", "files", "--pin", "configuration")
        zone("create", "attestation", NODE, "--wait")

        zone(
            "create", "artifact", f"{ZONE}/gateway-2", "--kind", "package", "--component", "gateway",
            "--component-version", "2.0", "--payload", str(new), "--expect-file", f"{program}={new}",
        )  # fmt: skip
        zone("set", "domain", ZONE, "--drift-correction", "correct")
        zone("create", "policy", f"{ZONE}/base", "--target-version", "2.0", "--config", "port=1")
        wait_until(lambda: version() == "2.0", "the node is updated")
        wait_until(
            lambda: "SUCCEEDED" in zone("describe", "node", NODE, "--summary").out,
            "the node reports the update as finished",
        )
        updated = zone("create", "attestation", NODE, "--wait").out
        assert "UPDATED" in updated
        assert f"{ZONE}/artifacts/gateway-2" in updated
        audited = zone("get", "audit", "-o", "json").out
        assert "the update to version 2.0 has changed configuration, files, as stated by" in audited

        beside.write_text("mode = open\n")
        failed = zone("create", "attestation", NODE, "--wait", "-o", "json", code=1).json
        (finding,) = failed["attestation"]["attestation"]["findings"]
        assert [part["name"] for part in finding["parts"]] == [str(beside)]
