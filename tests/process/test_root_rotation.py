"""The root of signatures of a running federation is rotated: stated at the top, known at every level, carried by file
to a zone without a link; a new zone joins with the new root alone; an audit export is proved by either root.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from federation.rules.root_succession import succeed
from tests.process.ctl import Ctl
from tests.unit.formats.bundle_files import manifest_of, with_manifest
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

TOP, REGION, ZONE, ISLAND = "global", "region-a", "edge-zone-a1", "island"


@dataclass
class Rotated:
    """A federation after the ceremony, and the files of it."""

    federation: LocalFederation
    directory: Path
    old: str
    new: str
    chain: Path

    def ctl(self, domain: str) -> Ctl:
        return Ctl(self.federation.server(domain))

    def roots_at(self, domain: str) -> tuple[str, str]:
        """Configured and current root, as a controller says."""
        told = self.ctl(domain)("pki", "root", "chain", "-o", "json").json
        return hexed(told["configuredPublicKey"]), hexed(told["currentPublicKey"])

    def give_new_root(self, domain: str, *, with_chain: bool = True) -> None:
        """Puts the new root into a configuration, with the chain that leads to it."""
        path = self.federation.config_path(domain)
        lines = f'root_public_key = "{self.new}"'
        if with_chain:
            lines += f'\nroot_chain = "{self.chain}"'
        path.write_text(re.sub(r'root_public_key = "\w+"', lines, path.read_text()))

    def restart(self, domain: str) -> None:
        self.federation.processes[f"{domain}/r1"].stop()
        self.federation.start_controller(domain)
        self.federation.wait_for_master(domain)
        self.federation.wait_for_authority(domain)


def hexed(encoded: str) -> str:
    return base64.b64decode(encoded).hex()


@pytest.fixture(scope="module")
def rotated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rotated]:
    directory = tmp_path_factory.mktemp("roots")
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, TOP, kind="region", level="regional", log="sqlite"),
        DomainPlan(ZONE, REGION, log="sqlite"),
        DomainPlan(ISLAND, TOP, kind="air-gap-island", log="sqlite", air_gapped=True),
    ]
    federation = LocalFederation(directory / "federation", plans)
    with federation:
        for domain in (TOP, REGION, ISLAND):
            federation.start_controller(domain)
        for domain in (TOP, REGION):
            federation.wait_for_authority(domain)
        federation.wait_for_master(ISLAND)
        new = Ed25519Signer.generate()
        new.save(directory / "root-2.pem")
        top = Ctl(federation.server(TOP))
        chain = directory / "root-chain.bin"
        printed = top(
            "pki", "root", "succeed", "--genesis", str(federation.directory / "genesis.bin"),
            "--old-key", str(federation.root_key), "--new-key", str(directory / "root-2.pem"), "--out", str(chain),
        ).out  # fmt: skip
        assert printed.strip() == new.public_key.hex()
        old = Ed25519Signer.load(federation.root_key).public_key.hex()
        top("pki", "root", "publish", str(chain))
        yield Rotated(federation, directory, old, new.public_key.hex(), chain)


def test_a_succession_is_known_below_and_asked_for_attention(rotated: Rotated) -> None:
    wait_until(
        lambda: rotated.roots_at(REGION) == (rotated.old, rotated.new), "the chain at the region"
    )

    def raised() -> bool:
        items = rotated.ctl(REGION)("get", "attention", "-o", "json").json.get("items", [])
        return any(item["kind"] == "ATTENTION_KIND_ROOT_SUPERSEDED" for item in items)

    wait_until(raised, "the item of a root that was followed")


def test_running_controllers_go_on_under_the_new_root(rotated: Rotated) -> None:
    for domain in (REGION, TOP):
        rotated.give_new_root(domain)
        rotated.restart(domain)
        assert rotated.roots_at(domain) == (rotated.new, rotated.new)
    rotated.ctl(TOP)("create", "policy", f"{TOP}/after", "--target-version", "2.0.0", "--yes")
    wait_until(
        lambda: "after" in rotated.ctl(REGION)("get", "policies", "--domain", TOP).out,
        "a policy over the link",
    )


def test_a_new_zone_joins_with_the_new_root_alone(rotated: Rotated) -> None:
    rotated.give_new_root(ZONE)
    rotated.federation.start_controller(ZONE)
    rotated.federation.wait_for_master(ZONE)
    rotated.federation.wait_for_authority(ZONE)
    assert rotated.roots_at(ZONE) == (rotated.new, rotated.new)
    held = rotated.ctl(ZONE)("get", "unapplied-batches", "-o", "json").json.get("batches", [])
    assert held == []


def test_a_bundle_carries_the_chain_to_a_zone_with_the_old_root(rotated: Rotated) -> None:
    out = rotated.directory / "stick"
    rotated.ctl(TOP)("bundle", "export", "--to", f"{ISLAND}-control", "--out", str(out))
    [path] = out.iterdir()
    taken = rotated.directory / "from-bundle.bin"
    shown = rotated.ctl(TOP)("bundle", "inspect", str(path), "--root-chain", str(taken)).out
    assert rotated.new in shown.replace("\n", "")
    assert taken.read_bytes() == rotated.chain.read_bytes()
    assert rotated.roots_at(ISLAND) == (rotated.old, rotated.old)
    rotated.ctl(ISLAND)("bundle", "import", str(path))
    rotated.federation.wait_for_authority(ISLAND)
    assert rotated.roots_at(ISLAND) == (rotated.old, rotated.new)

    rotated.give_new_root(ISLAND, with_chain=False)
    rotated.federation.processes[f"{ISLAND}/r1"].stop()
    process = rotated.federation.start_controller(ISLAND)
    assert process.process.wait(timeout=60) == 78
    process.stop()
    assert "trust.root_chain" in process.log_path.read_text()
    rotated.give_new_root(ISLAND)
    rotated.federation.start_controller(ISLAND)
    rotated.federation.wait_for_master(ISLAND)
    rotated.federation.wait_for_authority(ISLAND)
    assert rotated.roots_at(ISLAND) == (rotated.new, rotated.new)


def test_a_bundle_with_a_fork_of_the_chain_is_refused(rotated: Rotated) -> None:
    """Signed by the exporter itself, as by one that was taken over together with the old root."""
    out = rotated.directory / "forked"
    rotated.ctl(TOP)("bundle", "export", "--to", f"{ISLAND}-control", "--out", str(out))
    [path] = out.iterdir()
    signer = Ed25519Signer.load(rotated.federation.signing_key(TOP))
    old = Ed25519Signer.load(rotated.federation.root_key)
    path.write_bytes(with_fork(path.read_bytes(), signer, old))
    refused = rotated.ctl(ISLAND)("bundle", "import", str(path), code=4)
    assert "BUNDLE_ROOT_CHAIN_FOREIGN" in refused.err


def test_an_audit_export_is_proved_by_either_root_and_no_other(rotated: Rotated) -> None:
    export = rotated.directory / "audit.svxb"
    rotated.ctl(TOP)("audit", "export", "--out", str(export))
    ctl = rotated.ctl(TOP)
    for root in (rotated.old, rotated.new):
        ctl("audit", "verify", "--file", str(export), "--root-key", root)
    other = Ed25519Signer.generate().public_key.hex()
    ctl("audit", "verify", "--file", str(export), "--root-key", other, code=8)


def with_fork(data: bytes, exporter: Ed25519Signer, old: Ed25519Signer) -> bytes:
    manifest = manifest_of(data)
    fork = succeed([], manifest.root_chain[0].genesis_hash, old, Ed25519Signer.generate())
    del manifest.root_chain[:]
    manifest.root_chain.append(fork)
    return with_manifest(data, manifest, exporter)
