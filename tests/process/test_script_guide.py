"""The script guide works as written, with four real agents, one of them behind an air gap."""

import ast
import re
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import tomlkit

from souverix.v1 import command_pb2, node_pb2
from tests.process.api_examples import run_shell
from tests.process.updated_nodes import TOP
from tests.support.processes.operator_shell import read_section, read_shell_blocks
from tools.demo.transcripts import sessions_in
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

GUIDE = "use/scripts.md"
ISLAND = DomainPlan("island", "global", level="autonomous", log="sqlite", sync_mode="manual", air_gapped=True)
NODES = {"edge-1": "global", "edge-2": "global", "edge-3": "global", "island-1": "island"}


def read_blocks(anchor: str) -> list[tuple[str, str]]:
    """Returns the language and the content of each code block in a section."""
    blocks = re.findall(r"(?ms)^( *)```(\w+)\n(.*?)^\1```", read_section(f"{GUIDE}#{anchor}"))
    return [(language, textwrap.dedent(content)) for _, language, content in blocks]


class Reader:
    """A user who follows the guide in one shell, with a context for each controller."""

    def __init__(self, federation: LocalFederation, home: Path) -> None:
        self.federation, self.home = federation, home
        contexts = {plan.domain: federation.context(plan.domain) for plan in federation.plans}
        tables = {name: {"server": context.server, "tls": context.tls} for name, context in contexts.items()}
        (home / "contexts.toml").write_text(tomlkit.dumps({"default": "global", "contexts": tables}))
        (home / "variables").touch()
        self.environment = {"SOUVERIX_CONTEXTS": str(home / "contexts.toml")}

    def run(self, commands: str) -> str:
        """Runs commands, and returns their standard output. Variables persist. The umask is Ubuntu's."""
        script = f"set -a; umask 002\n. ./variables\n{commands}\nexport -p > variables"
        return run_shell(script, self.home, **self.environment)

    def follow(self, anchor: str, prelude: str = "") -> None:
        """Runs a section's `sh` blocks, and checks its `console` blocks."""
        for language, content in read_blocks(anchor):
            if language == "sh":
                self.run(content)
            elif language == "console":
                for step in sessions_in(f"```console\n{content}```")[0]:
                    output = self.run(prelude + step.command)
                    assert step.matches(output), f"$ {step.command}\n{output}"

    def carry_bundle(self, source: str, target: str) -> None:
        bundle = self.run(f"souverixctl --context {source} bundle export --to {target} --out other-stick/")
        self.run(f"souverixctl --context {target} bundle import {bundle}")

    def has_island_finished(self) -> bool:
        with self.federation.client("island") as client:
            commands = client.call(command_pb2.ListCommandsRequest(node="island-1")).commands
        return {command.delivery.state for command in commands} == {command_pb2.DELIVERY_STATE_SUCCEEDED}

    def start_agents(self) -> None:
        """Starts the nodes with the guide's settings and pins. Their updater services are child processes."""
        settings = tomllib.loads(dict(read_blocks("allow-scripts-on-the-nodes"))["toml"])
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
def reader(tmp_path: Path) -> Iterator[Reader]:
    (home := tmp_path / "home").mkdir()
    with LocalFederation(tmp_path / "federation", [TOP, ISLAND]) as federation:
        federation.start_all()
        yield Reader(federation, home)


@pytest.mark.usefixtures("grpcurl_binary")
def test_a_signed_diagnostic_runs_on_every_node_including_an_air_gapped_one(reader: Reader) -> None:
    reader.follow("write-a-script")
    reader.follow("allow-scripts-on-the-nodes")
    reader.carry_bundle("global", "island")
    reader.start_agents()

    reader.follow("ship-the-script-in-a-signed-release")
    reader.follow("from-the-command-line")
    [define_api] = read_shell_blocks("use/api.md#connect-to-a-controller")
    reader.follow("with-grpcurl", prelude=define_api)

    program = dict(read_blocks("from-python"))["python"]
    assert len([line for line in program.splitlines() if line]) == 5
    command = ["timeout", str(4 * DEADLINE_S), sys.executable, "-uc", program]
    with subprocess.Popen(command, env=reader.environment, stdout=subprocess.PIPE, text=True) as python:
        assert python.stdout is not None
        try:
            lines = [python.stdout.readline() for _ in range(3)]
            reader.follow("send-the-command")
            wait_until(reader.has_island_finished, "the results at the air-gapped site")
            reader.follow("collect-the-results")
            lines += python.stdout
            assert python.wait() == 0
        finally:
            python.terminate()

    results = [line.split(maxsplit=2) for line in lines]
    assert sorted(node for node, _, _ in results) == sorted(NODES)
    for _, state, document in results:
        assert (state, [*ast.literal_eval(document)]) == ("SUCCEEDED", ["used_pct"])
    eventually(lambda: reader.follow("verify"))
