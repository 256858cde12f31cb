"""Tests endorsement key lists, TPM manufacturers and the hardware key requirement through `souverixctl`."""

import asyncio
import base64
import hashlib
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from controller.config.sections import AccessSection
from controller.fleet.enrollment import hardware
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import TPM_BINDING
from federation.events.identifiers import Key
from souverix.cli.commands.trust.endorsement import MAX_BATCH_ENTRIES
from souverix.tpm.endorsement import fingerprint
from souverix.trust.certificates import to_der
from souverix.trust.keys import new_tls_key
from souverix.v1 import endorsement_pb2, enrollment_pb2, supply_chain_pb2, tpm_pb2
from souverix.v1.node_pb2 import NodeSpec
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.moves.moving_zone import call_rpc, move_zone, rpc_error_text, wait_until_in_sync
from tests.unit.controller.features.rotation import rotation_tree
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.single_controllers import serve_root
from tests.unit.tpm.certificate_shapes import CA, EK, CertifiedKey, padding_extension, unsorted_name
from tools.lab.swtpm import Manufacturer
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


def key(number: int) -> str:
    return hashlib.sha256(str(number).encode()).hexdigest()


async def run(at: Controller, line: str, user: str = "admin", *, fails: bool = False) -> str:
    result = await ctl(*shlex.split(line), "--server", at.address, "--principal", f"user:{user}")
    assert bool(result.exit_code) == fails, result.out + result.err
    return " ".join(f"{result.out} {result.err}".split())


def import_command(at: Controller, domain: str, *lines: str, header: str = "node,fingerprint") -> str:
    """Writes a file as a spreadsheet does, and returns the command that imports it."""
    path = at.directory / "keys.csv"
    path.write_bytes("\r\n".join((header, *lines, "")).encode("utf-8-sig"))
    return f"create endorsement-keys {domain} -f {path}"


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """A controller with the domains north and south. Alice is the admin of north."""
    async with serve_root(tmp_path / "root", access=AccessSection("enforce", ("user:admin",))) as root:
        for domain in ("north", "south"):
            await run(root, f"create domain {domain} --parent global")
        await run(root, "create role-binding north --role domain-admin --member user:alice")
        yield root


async def test_manufacturer_file_can_be_imported_unmodified(root: Controller) -> None:
    first, second = (new_tls_key().public_key() for _ in range(2))
    pem = first.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    padded = base64.b64encode(Manufacturer().certify(second) + b"\xff" * 9).decode()
    lines = [f'SN-A;"{pem}";;7;red;till, eu', "", f"SN-B;{padded};south;;;"]
    lines += [f"n{n};{key(n).upper()};;;;" for n in range(MAX_BATCH_ENTRIES)]
    command = import_command(root, "north", *lines, header="Serial No;EK;Domain;label.rack;Colour;Tags")
    assert "--node-column" in await run(root, command, fails=True)
    command += " --node-column 'Serial No' --key-column ek"
    assert "202 endorsement keys would be imported" in await run(root, f"{command} --dry-run")
    assert not hardware.admits_tpms(root.state, "global")
    assert "202 endorsement keys imported, 0 unchanged" in await run(root, command)
    assert "0 endorsement keys imported, 202 unchanged" in await run(root, command)
    assert hardware.find_listing(root.state, "global", fingerprint(first)) == hardware.TpmListing(
        "north", "sn-a", NodeSpec(labels={"rack": "7"}, tags=["till", "eu"])
    )
    assert hardware.find_listing(root.state, "global", fingerprint(second)) == hardware.TpmListing(
        "south", "sn-b", NodeSpec()
    )


async def test_all_invalid_lines_are_reported_and_nothing_is_written(root: Controller) -> None:
    await run(root, "create node old --domain north")
    await run(root, "create node theirs --domain south")
    await run(root, import_command(root, "south", f"boxed,{key(0)}"))
    problems = {
        f"b,{key(1)}": "the key already appears on line 2",
        f"a,{key(2)}": "node a already appears on line 2",
        "c,12ab": "column fingerprint must contain",
        "d": "expected 2 columns",
        f"no_id,{key(3)}": "node",
        f"old,{key(4)}": "node old already exists",
        f"theirs,{key(5)}": "node ID theirs is already in use in another domain",
        f"boxed,{key(6)}": "node boxed is already registered in another domain",
        f"e,{key(0)}": "the key is already registered in another domain",
        'f,"open': "invalid CSV",
    }
    output = await run(root, import_command(root, "north", f"a,{key(1)}", *problems), "alice", fails=True)
    for number, problem in enumerate(problems.values(), 3):
        assert f"line {number}: {problem}" in output
    taking = import_command(root, "north", f"theirs,{key(5)}") + " --replace"
    assert "is already in use" in await run(root, taking, "alice", fails=True)
    both = import_command(root, "north", f"a,{key(1)},", f"b,{key(2)},south", header="node,fingerprint,domain")
    assert "line 3, for domain south" in await run(root, both, "alice", fails=True)
    assert "no endorsement keys" in await run(root, "get endorsement-keys", "alice")


async def test_node_name_maps_to_one_key(root: Controller) -> None:
    requests = (
        endorsement_pb2.ImportEndorsementKeysRequest(domain="north", entries=[{"node": "a", "fingerprint": key(n)}])
        for n in range(2)
    )
    calls = (root.api.import_endorsement_keys(request, as_caller("user:admin")) for request in requests)
    await asyncio.gather(*calls, return_exceptions=True)
    assert sum(bool(hardware.find_listing(root.state, "global", key(n))) for n in range(2)) == 1
    command = import_command(root, "north", f"a,{key(2)}")
    assert "registered with a different key" in await run(root, command, fails=True)
    await run(root, f"{command} --replace", "alice")
    output = await run(root, "get endorsement-keys --node a")
    assert [n for n in range(3) if key(n)[:20] in output] == [2]


async def test_twin_reflects_the_current_and_historical_list(root: Controller) -> None:
    await run(root, import_command(root, "north", f"boxed,{key(1)}"))
    await run(root, "create node boxed --domain north")
    await root.write(
        Key("north", "nodes/boxed", TPM_BINDING),
        tpm_pb2.TpmBinding(endorsement_key=key(1), evidence="TPM_EVIDENCE_LISTED"),
    )
    output = await run(root, "describe node boxed")
    assert f"endorsement key registered in north endorsement key hardware-backed {key(1)}" in output
    assert key(1) in await run(root, "describe node boxed --why keys -o json")
    then_ms = wall_clock_ms()
    await until(lambda: wall_clock_ms() > then_ms, "the next millisecond")
    await run(root, f"delete endorsement-key north/{key(1)[:20]}")
    assert "hardware-backed" not in await run(root, "describe node boxed")

    async def is_found() -> bool:
        return "boxed" in await run(root, "get nodes --filter 'keys = UNPROVED_TPM'")

    await until(is_found, "the node's row")
    past = await call_rpc(root, "GetNode", "user:admin", name="nodes/boxed", as_of_time=timestamp(then_ms))
    assert past.node.trust.key_storage == supply_chain_pb2.KEY_STORAGE_HARDWARE


async def test_domain_cannot_lift_an_inherited_requirement(root: Controller) -> None:
    await run(root, "set domain global --requires-hardware-keys")
    output = await run(root, "set domain north --no-requires-hardware-keys", "alice")
    assert "because its ancestor global requires them" in output


async def test_manufacturer_is_trusted_in_its_domain_and_subdomains(root: Controller, tmp_path: Path) -> None:
    manufacturer, public = Manufacturer(), new_tls_key().public_key()
    (tmp_path / "root.der").write_bytes(to_der(manufacturer.root))

    def trusting() -> list[str]:
        proof = (manufacturer.certify(public), (), public, wall_clock_ms())
        return [domain for domain in ("north", "south") if hardware.verify_manufacturer(root.state, domain, *proof).id]

    await run(root, f"create tpm-manufacturer north/acme --certificates {tmp_path}/root.der", "alice")
    assert trusting() == ["north"]
    await run(root, f"create tpm-manufacturer global/acme --certificates {tmp_path}/root.der")
    await run(root, "delete tpm-manufacturer global/acme", "alice", fails=True)
    assert trusting() == ["north", "south"]


async def test_bundle_as_large_as_infineons_is_accepted(root: Controller, tmp_path: Path) -> None:
    """Infineon has 92 CAs, and its RSA certificates take 2 kB as PEM (loicsikidi/tpm-ca-certificates, 366e970)."""
    root_ca = CertifiedKey("root")
    cas = [CertifiedKey(f"CA {number}", root_ca, [*CA, padding_extension(1400)]) for number in range(91)]
    assert len(cas[0].pem) > 2000
    for verb, bundle in (("create", cas[:-1]), ("set", cas)):
        (tmp_path / "cas.pem").write_text("# A comment\n".join(ca.pem for ca in (root_ca, *bundle)))
        await run(root, f"{verb} tpm-manufacturer global/large --certificates {tmp_path}/cas.pem")
    leaf = CertifiedKey("tpm", cas[-1], EK)
    verdict = hardware.verify_manufacturer(root.state, "north", leaf.der, (), leaf.public_key, wall_clock_ms())
    assert verdict.id == "large"


async def test_rejection_reason_comes_from_the_issuing_manufacturer(root: Controller, tmp_path: Path) -> None:
    cas = {name: CertifiedKey(unsorted_name(name)) for name in ("first", "second", "third")}
    for name, ca in cas.items():
        (tmp_path / "ca.pem").write_text(ca.pem)
        await run(root, f"create tpm-manufacturer global/{name} --certificates {tmp_path}/ca.pem")
    leaf = CertifiedKey("tpm", cas["second"], EK, years=(2000, 2010))
    verdict = hardware.verify_manufacturer(root.state, "north", leaf.der, (), leaf.public_key, wall_clock_ms())
    assert verdict == hardware.ManufacturerVerdict(error="the certificate expired at 2010-01-01T00:00:00Z")


async def test_certificate_that_is_not_strict_der_can_be_registered(root: Controller) -> None:
    """Nuvoton's chips name their issuer with an unsorted set (keylime issue 944)."""
    leaf = CertifiedKey("tpm", CertifiedKey(unsorted_name("Root 2111")), EK)
    await run(root, import_command(root, "north", f"n1,{base64.b64encode(leaf.der).decode()}"))
    assert hardware.find_listing(root.state, "global", fingerprint(leaf.public_key))


async def test_list_written_upstream_moves_with_its_site(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global"), ("zone", "a")):
            tree.add(domain, parent)
        await tree.start()
        root = tree["global"]
        for domain in ("zone", "b"):
            await wait_until_in_sync(root, domain)
        listing: dict[str, Any] = {"entries": [{"node": "n1", "fingerprint": key(1)}], "durable_at": "global"}
        await call_rpc(root, "ImportEndorsementKeys", domain="zone", **listing)
        assert "registered in zone" in await rpc_error_text(root, "ImportEndorsementKeys", domain="b", **listing)
        assert hardware.find_listing(root.state, "global", key(1)) is None

        zone = await move_zone(tree)

        await until(lambda: hardware.find_listing(zone.state, "zone-b", key(1)), "the entry")
        assert [listing.domain for listing in hardware.iter_listings(root.state, key(1))] == ["zone-b"]


async def test_join_command_points_to_the_zone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with rotation_tree.run_rotation_tree(tmp_path, monkeypatch) as tree:
        request = enrollment_pb2.CreateJoinTokenRequest(
            domain=rotation_tree.ZONE, spec={"kind": "ENROLLMENT_KIND_NODE"}, validate_only=True
        )
        reply = await asyncio.to_thread(tree.operator.call, request, rotation_tree.ROOT)
        address = tree.federation.enrollment_address(rotation_tree.ZONE)
        digest = hashlib.sha256(to_der(tree.credentials(rotation_tree.ZONE).roots[0])).hexdigest()
        assert reply.tpm_join_command.endswith(f"--enrollment {address} --root-fingerprint {digest}")
        assert not reply.secret


async def test_nul_in_a_label_fails_the_dry_run(root: Controller) -> None:
    command = import_command(root, "north", f"n1,{key(1)},a\0b", header="node,fingerprint,label.rack")
    assert "not a valid label value" in await run(root, f"{command} --dry-run", fails=True)
