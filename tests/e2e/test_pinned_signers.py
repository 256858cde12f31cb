"""A real agent with pinned signers installs what they have signed, and nothing that its zone's controller makes up."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.documents import sha256_digest
from souverix.v1 import command_pb2
from tests.e2e.ctl import Ctl
from tests.signers import Signer, pins
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.system

TOP, ZONE, NODE = "global", "zone", "edge-1"
ALICE, BOB, BUILD, THIEF = map(Signer, ("alice", "bob", "build", "thief"))
OWNERS = (ALICE.pinned(signs_pins=True), BOB.pinned(signs_pins=True))


@dataclass
class Site:
    federation: LocalFederation
    directory: Path
    top: Ctl
    zone: Ctl

    def start_agent(self) -> None:
        self.federation.start_agent(ZONE, NODE, "--config", str(self.directory / "node.toml"))

    def pack(self, text: str) -> tuple[str, str]:
        """Returns the path and the digest of an archive whose one file has a text."""
        archive = self.directory / f"{text}.tar"
        with tarfile.open(archive, "w") as packed:
            entry = tarfile.TarInfo("what")
            entry.size = len(text)
            packed.addfile(entry, io.BytesIO(text.encode()))
        return str(archive), sha256_digest(archive.read_bytes())

    def publish(self, version: str, *evidence: str) -> None:
        name = ("--component", "app", "--component-version", version, "--kind", "files")
        content = ("--payload", self.pack(version)[0])
        self.top("create", "artifact", f"{TOP}/app-{version}", *name, *content, *evidence)

    def statement(self, version: str, counter: int, signer: Signer, *more: str) -> str:
        out = str(self.directory / f"{version}-{signer.name}-{len(more)}.json")
        self.top(
            *("create", "statement", "--component", "app", "--component-version", version),
            *("--counter", str(counter), "--payload", self.pack(version)[0], *more),
            *("--signing-key", signer.key_file(self.directory), "--out", out),
        )
        return out

    def lie(self, version: str, payload: str, digest: str = "", *signatures: bytes) -> None:
        desired = command_pb2.ApplyConfig(target_version=version, payload_digest=payload)
        if digest:
            desired.release.digest, desired.release.content.digest = digest, payload
            desired.release.signatures.extend(signatures)
        draft = self.directory / "draft"
        draft.write_bytes(desired.SerializeToString())
        draft.replace(self.lie_file)
        self.zone("label", "node", NODE, f"lie={version}")  # It then looks at the node again.

    @property
    def lie_file(self) -> Path:
        return self.federation.config_path(ZONE).with_name("lie")

    def verification(self) -> Any:
        found = self.top.run("get", "node", NODE, "-o", "json")
        state = found.json["node"].get("actualState", {}) if found.code == 0 else {}
        return state.get("components", [{}])[0].get("verification", {})

    def await_refusal(self, version: str, cause: str) -> None:
        item = f"was told to install app {version}, and refused: {cause}"
        wait_until(lambda: item in self.top("get", "attention", "-o", "json").out, item)

    def await_release(self, version: str, **verified: object) -> None:
        def is_done() -> bool:
            return self.installed() == version and not (self.directory / ".staged").exists()

        wait_until(is_done, f"version {version}")
        wait_until(
            lambda: verified.items() <= self.verification().items(), f"{verified} at the top"
        )

    def installed(self) -> str:
        file = self.directory / "current/what"
        return file.read_text() if file.exists() else ""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite"),
    ]
    directory = tmp_path / NODE
    directory.mkdir()
    (directory / "node.toml").write_text(
        f"[components.app]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{directory}' }}\nhealthy_s = 0.1\n"
    )
    (directory / "node.pins.toml").write_text(pins(*OWNERS, THIEF.pinned("app"), threshold=2))
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_controller(TOP)
        federation.start_controller(ZONE, module="tests.e2e.lying_controller")
        site = Site(
            federation, directory, Ctl(federation.server(TOP)), Ctl(federation.server(ZONE))
        )
        site.start_agent()
        federation.wait_for_master(TOP)
        federation.wait_for_authority(ZONE)
        wait_until(lambda: site.verification().get("pinned"), "the node's pins at the top")
        site.top("set", "domain", TOP, "--drift-correction", "correct")
        yield site


def succeed(site: Site, generation: int, text: str) -> None:
    """Both owners sign a generation of the pins, and it is published at the top."""
    new, out = site.directory / f"{generation}.toml", str(site.directory / f"{generation}.json")
    old = new.with_stem(str(generation - 1)) if generation > 2 else new.with_name("node.pins.toml")
    new.write_text(text)
    for owner in (ALICE, BOB):
        key = ("--signing-key", owner.key_file(site.directory), "--out", out)
        site.top("pki", "pins", "sign", str(new), "--follows", str(old), *key)
    site.top("pki", "pins", "publish", out, "--domain", TOP)


def test_a_node_follows_its_pins_and_refuses_what_its_controller_makes_up(site: Site) -> None:
    signature = site.directory / "signature"
    signature.write_bytes(THIEF.raw_signature(site.pack("2")[1]))
    site.publish("2", "--payload-signature", str(signature))
    site.zone("set", "desired-state", NODE, "--target-version", "2")
    site.await_release("2", grade="VERIFICATION_GRADE_SIGNATURE", signer="thief")

    # While the node is away, its pins change twice: the stolen key is replaced, and statements are demanded.
    site.federation.processes[f"agent/{NODE}"].stop()
    signers = (*OWNERS, BUILD.pinned("app"))
    succeed(site, 2, pins(*signers, threshold=2, generation=2))
    succeed(site, 3, pins(*signers, threshold=2, generation=3, require_statement=["app"]))
    site.publish("3", "--envelope", site.statement("3", 3, BUILD))
    site.publish("1", "--envelope", site.statement("1", 1, BUILD))
    site.zone("set", "desired-state", NODE, "--target-version", "3")
    site.start_agent()
    site.await_release("3", grade="VERIFICATION_GRADE_STATEMENT", counter=3, generation=3)
    shown = site.top("describe", "node", NODE, "--summary").out
    assert "statement by build, counter 3" in shown

    (archive, evil), old, new = site.pack("evil"), site.pack("1")[1], site.pack("4")[1]
    site.zone("create", "payload", archive)
    lies: list[tuple[tuple[Any, ...], str]] = [
        (("5", ""), "it has no content"),
        (("6", evil), "it is not signed"),
        (("7", evil, evil, THIEF.statement(evil, "7", 7)), "it has no statement"),
        (("4", evil, new, BUILD.statement(new, "4", 4)), "its content is not the one"),
        (("9", old, old, BUILD.statement(old, "1", 1)), "build has signed it as app 1"),
        (("1", old, old, BUILD.statement(old, "1", 1)), "its counter 1 is below 3"),
    ]
    for lie, cause in lies:
        site.lie(*lie)
        site.await_refusal(lie[0], cause)
        assert site.installed() == "3"

    # The owner permits what the node has just refused.
    site.lie_file.unlink()
    site.zone("set", "desired-state", NODE, "--target-version", "1")
    permission = site.statement("1", 1, BUILD, "--back-from", "3")
    site.top("create", "envelope", f"{TOP}/app-1", permission)
    site.await_release("1", counter=1, highestCounter=3)
    wait_until(lambda: "refused" not in site.top("get", "attention").out, "the end of the item")
