"""Attestation of the files that a real updater replaces."""

from pathlib import Path

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ZONE, NODE = "edge-zone-a1", "a1-gw-1"

PROGRAM = """\
#!/bin/sh
echo {version}
"""


def test_update_may_change_only_the_files_that_it_declares(tmp_path: Path) -> None:
    program, beside, new = (tmp_path / name for name in ("gateway", "beside.conf", "gateway-2.0"))
    program.write_text(PROGRAM.format(version="1.0"))
    program.chmod(0o755)
    new.write_text(PROGRAM.format(version="2.0"))
    beside.write_text("mode = strict\n")
    settings = tmp_path / "node.toml"
    settings.write_text(f"""\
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
        zone = Ctl.at(federation, ZONE)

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
        zone("create", "policy", f"{ZONE}/base", "--version", "gateway=2.0", "--config", "gateway:port=1")
        wait_until(lambda: version() == "2.0", "the node is updated")
        wait_until(lambda: "SUCCEEDED" in zone("describe", "node", NODE).out, "the node reports the update as finished")
        updated = zone("create", "attestation", NODE, "--wait").out
        assert "UPDATED" in updated
        assert f"{ZONE}/artifacts/gateway-2" in updated
        audited = zone("get", "audit", "-o", "json").out
        assert "the update of gateway to version 2.0 changed configuration, files, as declared by" in audited

        beside.write_text("mode = open\n")
        failed = zone("create", "attestation", NODE, "--wait", "-o", "json", code=1).json
        (finding,) = failed["attestation"]["attestation"]["findings"]
        assert [part["name"] for part in finding["parts"]] == [str(beside)]
