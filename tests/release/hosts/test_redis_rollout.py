"""Real Redis in two zones: a good release, one that dies, and the way back. `redis-cli` says what the nodes run."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP, Rollout, pack
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(400)

NEAR, FAR = "zone-near", "zone-far"
NODES = {"canary": NEAR, "near-1": NEAR, "far-1": FAR, "far-2": FAR}

#: How long a release runs. It outlasts the test, and does not stay for ever if the test is killed.
LIFETIME_S = 500

RESTART = """\
{cli} -s redis.sock shutdown nosave
while {cli} -s redis.sock ping; do sleep 0.1; done
setsid sh current/run {server} > redis.log 2>&1 < /dev/null &
"""


def release(version: str) -> dict[str, str]:
    """Returns the files of a release. Its Redis has the version as the name of its database."""
    return {
        "redis.conf": f'port 0\nunixsocket redis.sock\nsave ""\ndbfilename {version}\n',
        "run": f'exec timeout -s KILL {LIFETIME_S} "$1" current/redis.conf\n',
    }


@dataclass
class Fleet:
    federation: LocalFederation
    #: The link of the far zone to the top.
    link: LinkProxy
    cli: Path

    @property
    def top(self) -> Ctl:
        return Ctl.at(self.federation, TOP.domain)

    def start_node(self, node: str, server: Path) -> None:
        """Starts a machine that came with version 1.0, for which there is no artifact."""
        directory = self.federation.directory / node
        (directory / "releases/1.0").mkdir(parents=True)
        (directory / "current").symlink_to("releases/1.0")
        for name, text in release("1.0").items():
            (directory / "current" / name).write_text(text)
        (directory / "restart").write_text(RESTART.format(cli=self.cli, server=server))
        subprocess.run(["sh", "restart"], cwd=directory, check=True, capture_output=True)
        (directory / "node.toml").write_text(
            f"""\
[components.redis]
updater = "files"
environment = {{ DIRECTORY = "{directory}", RESTART = "sh restart", CHECK = "{self.cli} -s redis.sock ping" }}
inspect_interval_s = 1
healthy_s = 0.5
"""
        )
        self.federation.start_agent(NODES[node], node, "--config", str(directory / "node.toml"))

    def ask(self, node: str, *command: str) -> list[str]:
        """Returns the words of the answer of a node's Redis; none if it is down."""
        return subprocess.run(
            [self.cli, "-s", "redis.sock", *command],
            cwd=self.federation.directory / node, capture_output=True, text=True, check=False,
        ).stdout.split()  # fmt: skip

    def versions(self) -> list[str]:
        """What the Redis of each node says that it is."""
        return ["".join(self.ask(node, "CONFIG", "GET", "dbfilename")[1:]) for node in NODES]

    def reported(self, version: str) -> set[str]:
        """The nodes that are healthy with a version, as the top knows them."""
        wanted = f"version = {version} AND health = OK"
        found = self.top("get", "nodes", "--subtree", "--filter", wanted, "-o", "json").json
        return {node["id"] for node in found.get("nodes", [])}

    def roll_out(self, version: str, soak_time: str) -> Rollout:
        name = f"{TOP.domain}/redis-{version.replace('.', '-')}"
        archive = pack(self.federation.directory / "redis.tar", release(version))
        content = ("--component", "redis", "--component-version", version, "--payload", archive)
        self.top("create", "artifact", name, "--kind", "files", *content)
        terms = ("--soak-time", soak_time, "--wave", "canary: id = canary")
        self.top("create", "rollout", name, "--version", f"app={version}", *terms)
        return Rollout(self.top, name)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    server, cli = find_program("redis-server"), find_program("redis-cli")
    plans = [TOP, *(DomainPlan(zone, TOP.domain, log="sqlite") for zone in (NEAR, FAR))]
    federation = LocalFederation(tmp_path, plans)
    with LinkProxy(federation.address(TOP.domain)) as link:
        federation.parent_addresses[federation.plan(FAR).controller] = [link.endpoint]
        found = Fleet(federation, link, cli)
        try:
            with federation:
                federation.start_all()
                for node in NODES:
                    found.start_node(node, server)
                wait_until(lambda: found.reported("1.0") == set(NODES), "all nodes at the top")
                yield found
        finally:
            for socket in tmp_path.glob("*/redis.sock"):
                found.ask(socket.parent.name, "shutdown", "nosave")


def test_the_status_agrees_with_redis_through_a_cut_a_release_that_dies_and_an_undo(
    fleet: Fleet,
) -> None:
    assert fleet.versions() == ["1.0"] * 4
    fleet.link.cut()
    good = fleet.roll_out("2.0", soak_time="1s")
    good.reaches("TAIL", succeeded=2, deferred=2)
    assert fleet.versions() == ["2.0", "2.0", "1.0", "1.0"]
    assert FAR in good.do("status")
    good.explains("UNKNOWN", {"far-1": "deferred", "far-2": "deferred"})

    fleet.link.heal()
    good.reaches("COMPLETED", succeeded=4)
    assert fleet.versions() == ["2.0"] * 4
    good.explains("SAFE")

    others = list(NODES)[1:]
    for node in others:
        assert fleet.ask(node, "SET", "restarted", "no") == ["OK"]
    dying = fleet.roll_out("3.0", soak_time="5m")
    dying.reaches("RUNNING", soaking=1, ready=3)
    assert fleet.versions() == ["3.0", "2.0", "2.0", "2.0"]
    fleet.ask("canary", "shutdown", "nosave")
    dying.reaches("PAUSED", failed=1, ready=3)
    assert fleet.versions() == ["2.0"] * 4
    assert [fleet.ask(node, "GET", "restarted") for node in others] == [["no"]] * 3
    dying.explains("UNSAFE", {"canary": "failed"} | dict.fromkeys(others, "ready"))

    dying.do("abort")
    undo = good.undo()
    undo.reaches("COMPLETED", succeeded=4)
    assert fleet.versions() == ["1.0"] * 4
    undo.explains("SAFE")
    wait_until(lambda: fleet.reported("1.0") == set(NODES), "version 1.0 at the top")
