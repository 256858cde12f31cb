"""Real Redis in two zones, managed only by editing one file and applying it.

After every step, `diff`, `rollout status` and the running servers must agree.
"""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.conftest import find_program
from tests.process.ctl import Ctl, CtlOutput
from tests.process.updated_nodes import TOP, Rollout, pack
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

NEAR, FAR = "zone-near", "zone-far"

FLEET_FILE = """\
owner: cache-team
---
policy:
  name: global/redis
  spec:
    components:
      redis:
        updater: files
        targetVersion: "1.0"
        configuration:
          password: !secret leaked
    strategy:
      waves: [{name: canary, nodeFilter: id = canary}]
      maxUnavailable: 2
      soakTime: 1s
      onFailure: abort
"""

MANIFEST = """\
component = "redis"
updater = "files"
[environment]
RESTART = "sh current/restart"
CHECK = "{cli} -s redis.sock ping"
[files."redis.conf"]
template = "redis.conf.j2"
"""

#: The timeout stops a server that a killed test has left behind.
RESTART = """\
[ ! -e redis.pid ] || kill "$(cat redis.pid)"
while {cli} -s redis.sock ping; do sleep 0.1; done
setsid timeout -s KILL 700 {server} config/redis.conf > redis.log 2>&1 < /dev/null &
"""

TEMPLATE = """\
port 0
unixsocket redis.sock
pidfile redis.pid
save ""
requirepass {{ values.password }}
"""


@dataclass
class Fleet:
    federation: LocalFederation
    #: The link between the far zone and the root.
    link: LinkProxy
    nodes: list[str] = field(default_factory=list)

    @property
    def ctl(self) -> Ctl:
        return Ctl.at(self.federation, TOP.domain)

    @property
    def file(self) -> Path:
        return self.federation.directory / "fleet.yaml"

    def add_node(self, node: str, zone: str) -> None:
        directory = self.federation.directory / node
        directory.mkdir()
        (directory / "node.toml").write_text(
            f"[applications]\nupdaters = ['files']\ndirectory = '{directory}'\nhealthy_s = 0.5\nstart_timeout_s = 10"
        )
        self.federation.start_agent(zone, node, "--config", str(directory / "node.toml"))
        self.nodes.append(node)
        query = ("get", "nodes", "--filter", "mode = LIVE AND health = OK", "-o", "name")
        wait_until(lambda: node in self.ctl(*query).out, f"the first report of {node}")

    def publish(self, version: str, extra_setting: str = "") -> None:
        """Publishes a release whose database file is named after its version."""
        programs = {"cli": find_program("redis-cli"), "server": find_program("redis-server")}
        files = {
            "souverix.toml": MANIFEST.format(**programs),
            "restart": RESTART.format(**programs),
            "redis.conf.j2": f"{TEMPLATE}dbfilename {version}\n{extra_setting}\n",
        }
        archive = pack(self.federation.directory / "redis.tar", files)
        content = ("--component", "redis", "--component-version", version, "--payload", archive)
        self.ctl("create", "artifact", f"global/redis-{version[0]}", "--kind", "files", *content)

    def edit(self, old: str, new: str) -> CtlOutput:
        """Edits the file, checks that `diff` detects the edit, and applies the file."""
        self.file.write_text(self.file.read_text().replace(old, new))
        if "!secret" in new:
            self.ctl("create", "secrets", "-f", self.file)
        assert "plan: " in self.diff(ExitCode.DIFFERENT)
        return self.apply()

    def apply(self) -> CtlOutput:
        return self.ctl("apply", "--prune", "--yes", "-f", self.file)

    def diff(self, code: int = ExitCode.OK) -> str:
        return self.ctl("diff", "--prune", "-f", self.file, code=code).out

    def versions(self, password: str) -> list[str]:
        """Returns the version of each server, or an empty string if it is down or rejects the password."""
        replies = (self.ask(node, password, "CONFIG", "GET", "dbfilename") for node in self.nodes)
        return [words[1] if words[:1] == ["dbfilename"] else "" for words in replies]

    def ask(self, node: str, password: str, *command: str) -> list[str]:
        return subprocess.run(
            [find_program("redis-cli"), "-s", "redis/redis.sock", "-a", password, *command],
            cwd=self.federation.directory / node, capture_output=True, text=True, check=False,
        ).stdout.split()  # fmt: skip

    def process_ids(self) -> list[str]:
        return [(self.federation.directory / node / "redis/redis.pid").read_text() for node in self.nodes]


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    plans = [TOP, *(DomainPlan(zone, TOP.domain, log="sqlite") for zone in (NEAR, FAR))]
    federation = LocalFederation(tmp_path, plans)
    with LinkProxy(federation.address(TOP.domain)) as link:
        federation.parent_addresses[federation.plan(FAR).controller] = [link.endpoint]
        fleet = Fleet(federation, link)
        try:
            with federation:
                federation.start_all()
                fleet.publish("1.0")
                fleet.publish("2.0")
                fleet.publish("3.0", "maxmemory-policy misspelled")
                for node, zone in (("canary", NEAR), ("near-1", NEAR), ("far-1", FAR)):
                    fleet.add_node(node, zone)
                yield fleet
        finally:
            for node in fleet.nodes:
                for password in ("leaked", "fresh"):
                    fleet.ask(node, password, "shutdown", "nosave")


def test_redis_converges_to_the_applied_file(fleet: Fleet) -> None:
    rollout = Rollout(fleet.ctl, "global/redis")
    fleet.file.write_text(FLEET_FILE)
    fleet.ctl("create", "secrets", "-f", fleet.file)
    assert "plan: updates 3 nodes" in fleet.apply().out
    rollout.wait_for_state("COMPLETED", succeeded=3)
    assert (fleet.versions("leaked"), fleet.diff()) == (["1.0"] * 3, "")

    # A new version and a new password, while one zone is disconnected.
    fleet.link.cut()
    fleet.edit('"1.0"', '"2.0"')
    rollout.wait_for_state("TAIL", succeeded=2, deferred=1)
    rollout.wait_for_explanation("UNKNOWN", {"far-1": "deferred"})
    assert fleet.versions("leaked") == ["2.0", "2.0", "1.0"]
    assert "is TAIL" in fleet.diff()

    ciphertext = fleet.file.read_text().partition("password: ")[2].splitlines()[0]
    fleet.edit(ciphertext, "!secret fresh")
    rollout.wait_for_state("TAIL", succeeded=2, deferred=1)
    assert fleet.versions("leaked") == ["", "", "1.0"]
    assert fleet.versions("fresh") == ["2.0", "2.0", ""]
    assert "is TAIL" in fleet.diff()

    fleet.link.heal()
    rollout.wait_for_state("COMPLETED", succeeded=3)
    rollout.wait_for_explanation("SAFE")
    assert (fleet.versions("fresh"), fleet.diff()) == (["2.0"] * 3, "")

    # A bad release is rolled back automatically, and reaches only the canary.
    others = fleet.process_ids()[1:]
    fleet.edit('"2.0"', '"3.0"')
    rollout.wait_for_state("ABORTED", succeeded=2, unchanged=1)
    assert (fleet.versions("fresh"), fleet.process_ids()[1:]) == (["2.0"] * 3, others)
    assert "degraded" in fleet.diff(ExitCode.STOPPED)
    assert f"canary in {NEAR}" in rollout.do("status")

    # Applying the unchanged file does not try the bad release again.
    running, revisions = fleet.process_ids(), rollout.revisions()
    fleet.apply()
    assert (rollout.status()[0], rollout.revisions()) == ("ABORTED", revisions)

    # Neither a Git revert nor a rename restarts a server.
    assert "plan: updates no node" in fleet.edit('"3.0"', '"2.0"').out
    rollout.wait_for_state("COMPLETED", unchanged=3)
    assert (fleet.versions("fresh"), fleet.diff()) == (["2.0"] * 3, "")
    assert fleet.process_ids() == running

    renamed = Rollout(fleet.ctl, "global/cache")
    assert "waiting to prune" in fleet.edit("global/redis", "global/cache").out
    renamed.wait_for_state("COMPLETED", unchanged=3)
    fleet.apply()
    rollout.wait_for_state("COMPLETED")
    policies = fleet.ctl("get", "policies", "-o", "json").json["policies"]
    assert [policy["id"] for policy in policies] == ["cache"]
    assert (fleet.versions("fresh"), fleet.diff()) == (["2.0"] * 3, "")
    assert fleet.process_ids() == running

    # A new node starts with the current version and password.
    fleet.add_node("far-2", FAR)
    wait_until(lambda: fleet.versions("fresh") == ["2.0"] * 4, "Redis on the new node")
    renamed.wait_for_state("COMPLETED", unchanged=4)
    renamed.wait_for_explanation("SAFE")
    query = ("get", "nodes", "--filter", "version = 2.0 AND drift.state = IN_SPEC", "-o", "name")
    wait_until(lambda: len(fleet.ctl(*query).out.split()) == 4, "four nodes without drift")
    assert (fleet.versions("leaked"), fleet.diff()) == ([""] * 4, "")
