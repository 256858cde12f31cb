"""The `interconnect` example works as described in its README, with a real agent and certificate."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.ctl import Ctl
from tests.support.builders.stir import Credentials
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT = Path(__file__).parents[2]
ZONE, NODE = "dev", "interconnect-1"


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    plans = [DomainPlan(ZONE, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path / "federation", plans) as running:
        running.start_all()
        yield running


def test_the_readme_can_be_followed(federation: LocalFederation, tmp_path: Path) -> None:
    readme = ROOT.joinpath("deploy/examples/interconnect/README.md").read_text()
    make_files, _, set_limits, waive = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    directory = tmp_path / "interconnect"
    make_files = re.sub(r"^DIRECTORY=.*", f"DIRECTORY={directory}", make_files)
    subprocess.run(["sh", "-euc", make_files], cwd=ROOT, check=True, capture_output=True)
    with directory.joinpath("node.toml").open("a") as settings:
        settings.write("inspect_interval_s = 1\n")
    federation.start_agent(ZONE, NODE, "--config", str(directory / "node.toml"))
    ctl = Ctl.at(federation, ZONE)

    def follow(commands: str) -> None:
        """Runs the lines for `souverixctl`."""
        for program, *arguments in map(shlex.split, commands.splitlines()):
            if program == "souverixctl":
                ctl(*arguments)

    def outside() -> set[str]:
        drift = ctl("get", "drift", NODE, "-o", "json").json["node"]["drift"]
        return {drifted["value"] for drifted in drift.get("policyDrift", {}).get("values", ())}

    def read_compliance() -> str:
        drift = ctl("get", "drift", NODE, "-o", "json").json["node"]["drift"]
        return str(drift["compliance"]["state"]).removeprefix("COMPLIANCE_STATE_")

    wait_until(lambda: "peering_rules" in ctl.run("describe", "node", NODE, "-o", "wide").out, "the values")
    follow(set_limits)
    certificate, down = "interconnect.stir_certificate", "interconnect.peering_rules_down"
    assert outside() == {certificate, down}
    reason = "stir.key does not match the certificate"
    assert reason in ctl("get", "drift", NODE).out
    wait_until(lambda: reason in ctl("get", "attention").out, "the attention item")
    follow(waive)
    assert (outside(), read_compliance()) == ({certificate}, "VIOLATING")

    directory.joinpath("correct.key").replace(directory / "stir.key")
    wait_until(lambda: read_compliance() == "COMPLIANT", "a new seven-day certificate to comply")

    Credentials(days=(-6, 1)).install(directory)
    wait_until(lambda: outside() == {"interconnect.stir_renewal_deadline"}, "an overdue renewal")
    assert read_compliance() == "VIOLATING"
