"""The guide to signed releases works as written, with a real agent."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import tomlkit

from tests.process.guides.reader import Reader, write_profile
from tests.process.updated_nodes import TOP, pack
from tools.lab.federation import LocalFederation
from tools.lab.waiting import wait_until

GUIDE = "security/supply-chain.md"
NODE = "edge-7"


class ReleaseManager(Reader):
    """A reader who also owns the node."""

    def __init__(self, federation: LocalFederation, home: Path) -> None:
        super().__init__(home, write_profile(federation))
        self.federation = federation

    def publish_unsigned_release(self) -> None:
        """Packs both of the guide's releases, and publishes the older one."""
        for version in ("1.0", "2.0"):
            pack(self.home / f"gateway-{version}.tar", {"version": version})
        self.run(
            "souverixctl create artifact global/gateway-1-0 --kind files --component gateway --component-version 1.0"
            " --payload gateway-1.0.tar"
        )

    def add_rotation_keys(self) -> None:
        """Lets Alice and Bob rotate the guide's pins, and writes the next generation."""
        pins = tomlkit.loads((self.home / "pins.toml").read_text()).unwrap()
        pins["threshold"] = 2
        for name in ("alice", "bob"):
            key = self.run(f"openssl genpkey -algorithm ed25519 -out {name}.pem; openssl pkey -in {name}.pem -pubout")
            pins["signers"][name] = {"public_key": key, "signs_pins": True}
        (self.home / "pins.toml").write_text(tomlkit.dumps(pins))
        (self.home / "pins-2.toml").write_text(tomlkit.dumps(pins | {"generation": 2}))

    def start_agent(self) -> None:
        """Starts the node with version 1.0 and the guide's pins. Its updater service is a child process."""
        gateway, config = self.home / "gateway", self.home / "node.toml"
        (gateway / "releases/1.0").mkdir(parents=True)
        (gateway / "releases/1.0/version").write_text("1.0")
        (gateway / "current").symlink_to("releases/1.0")
        environment = {"DIRECTORY": str(gateway), "RESTART": "true"}
        component = {"updater": "files", "healthy_s": 0.1, "inspect_interval_s": 1, "environment": environment}
        config.write_text(tomlkit.dumps({"components": {"gateway": component}}))
        self.run("install -m 0644 pins.toml node.pins.toml")
        self.run(f"souverixctl create node {NODE} --domain global --component-type gateway")
        self.federation.start_agent("global", NODE, f"--config={config}")
        self.run(f"souverixctl wait node {NODE} --for 'version = 1.0'")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[ReleaseManager]:
    with LocalFederation(tmp_path / "federation", [TOP]) as federation:
        federation.start_all()
        yield ReleaseManager(federation, tmp_path / "home")


def test_the_controller_and_the_node_verify_a_signed_release(reader: ReleaseManager) -> None:
    reader.publish_unsigned_release()
    for section in ("configure-trusted-signers", "sign-a-release", "enforcement", "pin-signers-on-nodes"):
        reader.follow(f"{GUIDE}#{section}")
    reader.add_rotation_keys()
    reader.start_agent()
    for section in ("verify", "find-unverified-software", "prevent-downgrades", "rotate-pinned-signers"):
        reader.follow(f"{GUIDE}#{section}")

    wait_until(lambda: "generation 2" in reader.run(f"souverixctl describe node {NODE}"), "the rotation")
