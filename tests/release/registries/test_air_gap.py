"""Runs "Deliver a container image across an air gap" with a real registry, cosign, podman and agent."""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from souverix.payloads.platforms import oci_architecture
from tests.process.ctl import Ctl
from tests.release.hosts.updaters.containers import OPTIONS, podman_machine, shell_layer
from tests.support.builders.images import Blobs
from tests.support.processes.machine import Machine
from tests.support.processes.operator_shell import DOCS, read_shell_blocks
from tests.support.processes.registry import Cosign, Registry
from tests.support.small_disk import can_mount
from tools.lab.federation import LocalFederation
from tools.lab.layers import layer
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

PAGE = "use/air-gap-images.md"
TOP, ZONE, NODE, RELAY = "global", "island", "pump-1", "relay-1"
OWN, OTHER = oci_architecture(os.uname().machine), "s390x"


class Gap:
    """Both sides of an air gap, with one node in the zone, behind a relay. Its podman runs in `machine`."""

    def __init__(self, federation: LocalFederation, machine: Machine, directory: Path) -> None:
        self.federation, self.machine, self._directory = federation, machine, directory
        self.root, self.zone = Ctl.at(federation, TOP), Ctl.at(federation, ZONE)
        self._trips = 0

    def carry(self, source: Ctl, to: str) -> str:
        """Exports and imports a bundle. Returns the output of `bundle inspect`."""
        stick = self._new_stick()
        source("bundle", "export", "--to", f"{to}-control", "--out", str(stick))
        files = [str(file) for file in stick.iterdir()]
        (self.root if to == TOP else self.zone)("bundle", "import", *files)
        return source("bundle", "inspect", *files).out

    def start_node(self, public_key: str) -> None:
        """Starts an agent with the page's settings and pins."""
        settings, pins = re.findall(r"```toml\n(.*?)```", (DOCS / PAGE).read_text(), re.DOTALL)
        podman = self._directory / "podman"
        podman.write_text(f'#!/bin/sh\nexec {shlex.join(self.machine.enter)} /usr/bin/podman "$@"\n')
        podman.chmod(0o755)
        here = f'{OPTIONS}", PATH = "{self._directory}:/usr/bin:/bin'
        file = self._directory / "node.toml"
        quick = "healthy_s = 0.1\ninspect_interval_s = 1\n"
        file.write_text(settings.replace("--publish=8080:8080", here) + quick)
        pins = re.sub("(?s)-----BEGIN.*KEY-----\n", public_key, pins)
        file.with_suffix(".pins.toml").write_text(pins)
        self.federation.start_relay(ZONE, RELAY)
        relay = self.federation.relay_address(RELAY)
        self.federation.start_agent(ZONE, NODE, "--config", str(file), server=relay)
        wait_until(lambda: self.twin().get("inventory") and self.component(), "the node")
        # The relay is a node, too. While its architecture is unknown, bundles have all platforms.
        wait_until(lambda: self.twin(RELAY).get("inventory"), "the relay's own node")

    def run_guide(self, registry: Registry) -> str:
        """Runs the page's commands. Returns what they print."""
        stick, printed = self._new_stick(), []
        for ctl, block in zip((self.root, self.zone), read_shell_blocks(f"{PAGE}#transfer-the-image"), strict=True):
            for line in block.replace("registry.example.org", registry.address).splitlines():
                line = line.replace("stick/*.svxb", shlex.join(map(str, stick.glob("*.svxb"))))
                done = ctl(*shlex.split(line.replace(" stick/", f" {stick}"))[1:])
                printed.append(done.out + done.err)
        assert len(printed) == 4
        return "".join(printed)

    def twin(self, node: str = NODE) -> Any:
        twins = self.zone("get", "nodes", "-o", "json").json.get("nodes", [])
        return next((twin for twin in twins if twin["name"] == f"nodes/{node}"), {})

    def component(self) -> Any:
        return next(iter(self.twin().get("actualState", {}).get("components", [])), {})

    def wait_for_update(self, version: str, state: str) -> Any:
        """Returns the component, once its last update has ended."""

        def has_ended() -> bool:
            last: Any = next(iter(self.component().get("updates", [])), {})
            return (last.get("version"), last.get("state")) == (version, f"UPDATE_STATE_{state}")

        wait_until(has_ended, f"the update to {version} is {state}", timeout_s=180)
        return self.component()

    def running(self) -> str:
        """Returns the image content that the running container sees."""
        return self.machine.call("podman", "exec", "web", "cat", "/what").stdout

    def _new_stick(self) -> Path:
        self._trips += 1
        return self._directory / f"stick-{self._trips}"


@pytest.fixture
def gap(tmp_path: Path) -> Iterator[Gap]:
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, kind="air-gap-island", log="sqlite", air_gapped=True),
    ]
    federation = LocalFederation(tmp_path / "federation", plans)
    with podman_machine(tmp_path) as machine, federation:
        federation.start_all()
        gap = Gap(federation, machine, tmp_path)
        gap.carry(gap.root, ZONE)
        federation.wait_for_authority(ZONE)
        yield gap


def test_a_signed_image_crosses_the_gap_in_four_commands_and_the_node_verifies_it(
    gap: Gap, registry: Registry, cosign: Cosign
) -> None:
    blobs, shell = Blobs(), shell_layer(gap.machine)

    def push(version: str, what: str) -> tuple[str, str]:
        """Returns the reference by digest, and the image id."""
        layers = shell, layer({"what": what.encode()})
        own = blobs.manifest(OWN, *layers, command=["/bin/sleep", "infinity"])
        digest = blobs.index(blobs.manifest(OTHER, layer({"what": b"other"})), own)
        return registry.push(blobs, digest, f"web:{version}"), blobs.image(digest, OWN).id

    gap.start_node(cosign.public_key.read_text())
    gap.carry(gap.zone, TOP)
    reference, image_id = push("2.0", "signed")
    cosign.sign(reference, 3)
    printed = gap.run_guide(registry)
    push("2.0", "moved")
    assert f"image web 2.0 for {OWN}: 5 of its 5 payloads" in printed
    assert f"for {OTHER}:" not in printed
    component = gap.wait_for_update("2.0", "SUCCEEDED")
    assert (gap.running(), component["digest"]) == ("signed", image_id)
    assert component["verification"]["signer"] == "build"
    described = gap.zone("describe", "node", NODE, "-o", "wide").out
    assert image_id[:19] in described
    assert "build" in described

    # The moved tag does not redefine 2.0, and a container that is created from it manually is corrected.
    moved = gap.root("create", "image", f"{registry.address}/web:2.0", "--domain", TOP, code=2)
    assert "if the tag was moved" in moved.err
    gap.root("set", "domain", TOP, "--drift-correction", "correct")
    gap.carry(gap.root, ZONE)
    by_hand = ("--name=web", "--label=souverix.version=2.0", "--tls-verify=false", *OPTIONS.split())
    gap.machine.run("podman", "run", "--detach", "--replace", *by_hand, f"{registry.address}/web:2.0")
    wait_until(lambda: gap.running() == "signed", "the signed image runs again", timeout_s=120)

    # The next version's shared layer is not transferred. Only the node requires a signature.
    gap.carry(gap.zone, TOP)
    push("3.0", "unsigned")
    gap.root("create", "image", f"{registry.address}/web:3.0", "--domain", TOP)
    gap.root("create", "policy", f"{TOP}/web", "--version", "web=3.0", "--enforced", "--yes")
    assert f"for {OWN}: 4 of its 5 payloads" in gap.carry(gap.root, ZONE)
    assert "the release is not signed" in gap.wait_for_update("3.0", "FAILED")["updates"][0]["reason"]
    assert gap.running() == "signed"
