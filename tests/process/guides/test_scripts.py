"""The script guide works as written, with four real agents, one of them behind an air gap."""

import ast
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import tomlkit

from souverix.v1 import command_pb2, node_pb2
from tests.process.guides.reader import Reader, read_blocks, write_profile
from tests.process.updated_nodes import TOP
from tests.support.processes.operator_shell import read_shell_blocks
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

GUIDE = "use/scripts.md"
ISLAND = DomainPlan("island", "global", level="autonomous", log="sqlite", sync_mode="manual", air_gapped=True)
NODES = {"edge-1": "global", "edge-2": "global", "edge-3": "global", "island-1": "island"}


class ScriptAuthor(Reader):
    """A reader who also operates the nodes and the air gap."""

    def __init__(self, federation: LocalFederation, home: Path) -> None:
        super().__init__(home, write_profile(federation))
        self.federation = federation

    def carry_bundle(self, source: str, target: str) -> None:
        bundle = self.run(f"souverixctl --context {source} bundle export --to {target} --out other-stick/")
        self.run(f"souverixctl --context {target} bundle import {bundle}")

    def has_island_finished(self) -> bool:
        with self.federation.client("island") as client:
            commands = client.call(command_pb2.ListCommandsRequest(node="island-1")).commands
        return {command.delivery.state for command in commands} == {command_pb2.DELIVERY_STATE_SUCCEEDED}

    def start_agents(self) -> None:
        """Starts the nodes with the guide's settings and pins. Their updater services are child processes."""
        settings = tomllib.loads(dict(read_blocks(f"{GUIDE}#allow-scripts-on-the-nodes"))["toml"])
        del settings["use_updater_service"]
        for node, domain in NODES.items():
            (directory := self.home / node).mkdir()
            settings["applications"] |= {"directory": str(directory / "applications"), "healthy_s": 0.1}
            (directory / "node.toml").write_text(tomlkit.dumps(settings))
            (directory / "node.pins.toml").write_text((self.home / "pins.toml").read_text())
            self.federation.start_agent(domain, node, f"--config={directory / 'node.toml'}")
        for domain in set(NODES.values()):
            self._wait_for_nodes(domain)

    def _wait_for_nodes(self, domain: str) -> None:
        request, count = (
            node_pb2.ListNodesRequest(filter="mode = LIVE AND health = OK"),
            [*NODES.values()].count(domain),
        )
        with self.federation.client(domain) as client:
            wait_until(lambda: len(client.call(request).nodes) == count, f"the nodes of {domain}")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[ScriptAuthor]:
    with LocalFederation(tmp_path / "federation", [TOP, ISLAND]) as federation:
        federation.start_all()
        yield ScriptAuthor(federation, tmp_path / "home")


@pytest.mark.usefixtures("grpcurl_binary")
def test_a_signed_diagnostic_runs_on_every_node_including_an_air_gapped_one(reader: ScriptAuthor) -> None:
    reader.follow(f"{GUIDE}#write-a-script")
    reader.follow(f"{GUIDE}#allow-scripts-on-the-nodes")
    reader.carry_bundle("global", "island")
    reader.start_agents()

    [ship] = read_shell_blocks(f"{GUIDE}#ship-the-script-in-a-signed-release")
    # The guide prescribes this state for a federation with an air-gapped zone.
    assert "UNVERIFIABLE" in reader.run(ship.replace("state=COMPLETED", "state=TAIL"))
    for section in ("run-the-script", "add-or-change-a-script", "deliver-the-release"):
        reader.follow(f"{GUIDE}#{section}")
    [define_api] = read_shell_blocks("use/api.md#connect-to-a-controller")
    reader.follow(f"{GUIDE}#with-grpcurl", prelude=define_api)

    program = dict(read_blocks(f"{GUIDE}#from-python"))["python"]
    assert len([line for line in program.splitlines() if line]) == 5
    command = ["timeout", str(4 * DEADLINE_S), sys.executable, "-uc", program]
    environment = {"SOUVERIX_CONTEXTS": reader.run("echo $SOUVERIX_CONTEXTS").strip()}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as python:
        assert python.stdout is not None
        try:
            lines = [python.stdout.readline() for _ in range(3)]
            reader.follow(f"{GUIDE}#send-the-command")
            wait_until(reader.has_island_finished, "the results at the air-gapped site")
            reader.follow(f"{GUIDE}#collect-the-results")
            lines += python.stdout
            assert python.wait() == 0
        finally:
            python.terminate()

    results = [line.split(maxsplit=2) for line in lines]
    assert sorted(node for node, _, _ in results) == sorted(NODES)
    for _, state, document in results:
        assert (state, [*ast.literal_eval(document)]) == ("SUCCEEDED", ["used_pct"])
    eventually(lambda: reader.follow(f"{GUIDE}#verify"))
