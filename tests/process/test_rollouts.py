"""A rollout from the root reaches two zones. A bad version stops at the canary, a disconnected zone finishes
autonomously, and a late node gets the latest version.
"""

import io
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import eventually, wait_until

TOP, NEAR, FAR = "global", "zone-near", "zone-far"
CANARY, LATE = "canary", "late"
NODES = {CANARY: NEAR, "near-1": NEAR, "far-1": FAR, "far-2": FAR, "far-3": FAR}

ROLLOUT = f"{TOP}/gateway"


@dataclass
class RolloutHarness:
    federation: LocalFederation
    #: The link between the far zone and the root.
    link: LinkProxy

    def at(self, domain: str) -> Ctl:
        return Ctl.at(self.federation, domain)

    def start_agent(self, node: str, domain: str) -> None:
        directory = self.federation.directory / node
        directory.mkdir()
        (directory / "node.toml").write_text(
            f"""\
[components.gateway]
updater = "files"
environment = {{ DIRECTORY = "{directory}", CHECK = "test ! -e current/bad" }}
inspect_interval_s = 0.5
start_timeout_s = 1
healthy_s = 0.1
"""
        )
        self.federation.start_agent(domain, node, "--config", str(directory / "node.toml"))

    def offer(self, version: str, file: str) -> None:
        """Uploads a version that consists of one file."""
        archive = self.federation.directory / f"{version}.tar"
        with tarfile.open(archive, "w") as packed:
            entry = tarfile.TarInfo(file)
            entry.size = len(version)
            packed.addfile(entry, io.BytesIO(version.encode()))
        top, name = self.at(TOP), f"{TOP}/gateway-{version.replace('.', '-')}"
        top("create", "payload", str(archive))
        kind = ("--kind", "package", "--component", "gateway", "--component-version", version)
        top("create", "artifact", name, *kind, "--payload", str(archive))

    def versions(self, domain: str) -> dict[str, str]:
        """The versions of all nodes, as a controller knows them."""
        found = self.at(domain)("get", "nodes", "--subtree", "-o", "json").json.get("nodes", [])
        return {n["id"]: n.get("actualState", {}).get("reportedVersion", "") for n in found}

    def shown(self) -> Any:
        return self.at(TOP)("get", "rollout", ROLLOUT, "-o", "json").json["rollout"]

    def is_in(self, state: str) -> bool:
        return bool(self.shown().get("state") == f"ROLLOUT_STATE_{state}")


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[RolloutHarness]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(NEAR, TOP, log="sqlite"),
        DomainPlan(FAR, TOP, log="sqlite"),
    ]
    federation = LocalFederation(tmp_path, plans)
    with LinkProxy(federation.address(TOP)) as link:
        federation.parent_addresses[federation.plan(FAR).controller] = [link.endpoint]
        with federation:
            federation.start_all()
            found = RolloutHarness(federation, link)
            for node, domain in NODES.items():
                found.start_agent(node, domain)
            top, listing = found.at(TOP), ("get", "nodes", "--subtree")
            wait_until(lambda: top(*listing).out.count(" LIVE ") == len(NODES), "all nodes at the top")
            yield found


@pytest.mark.timeout(400)
def test_rollout_continues_during_partitions_and_stops_on_bad_versions(harness: RolloutHarness) -> None:
    top = harness.at(TOP)
    harness.offer("1.0", "good")
    waves = ("--wave", f"canary: id = {CANARY}", "--max-unavailable", "4")
    top("create", "policy", ROLLOUT, "--version", "gateway=1.0", "--soak-time", "100ms", *waves)
    wait_until(lambda: set(harness.versions(TOP).values()) == {"1.0"}, "version 1.0 everywhere")
    wait_until(partial(harness.is_in, "COMPLETED"), "the first rollout to be completed")

    harness.offer("2.0", "bad")
    top("set", "policy", ROLLOUT, "--version", "gateway=2.0")

    @eventually
    def _() -> None:
        assert harness.is_in("PAUSED")
        assert "1 of 1 node failed" in harness.shown()["reason"]
        assert set(harness.versions(TOP).values()) == {"1.0"}

    harness.offer("3.0", "good")
    top("set", "policy", ROLLOUT, "--version", "gateway=3.0")
    far = [node for node, domain in NODES.items() if domain == FAR]
    wait_until(lambda: "3.0" in map(harness.versions(FAR).get, far), "the first node far away")
    harness.link.cut()
    wait_until(lambda: set(harness.versions(FAR).values()) == {"3.0"}, "the others far away")
    harness.start_agent(LATE, NEAR)
    wait_until(lambda: harness.versions(NEAR).get(LATE) == "3.0", "the late node")
    harness.link.heal()
    wait_until(lambda: set(harness.versions(TOP).values()) == {"3.0"}, "version 3.0 everywhere")
    wait_until(partial(harness.is_in, "COMPLETED"), "the end of the rollout")
