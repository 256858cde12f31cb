"""`pki root rotate`, `publish`, `chain` and `verify`, and root chains in bundles, using real key files."""

import json
from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_genesis
from federation.rules.root_key_rotation import root_keys_in_chain, sign_rotation
from souverix.cli.exit_codes import ExitCode
from souverix.formats.bundle.root_chain import read_chain
from souverix.trust.keys import SigningKey, to_pem
from souverix.v1 import receipt_pb2, signing_key_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import CliResult, ScriptedController, ctl
from tests.unit.formats.bundle_files import Export


def content(name: str) -> bytes:
    return Path(name).read_bytes()


def is_there(name: str) -> bool:
    return Path(name).exists()


def put(name: str, data: bytes) -> None:
    Path(name).write_bytes(data)


@pytest.fixture
def roots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Ed25519Signer]:
    """Three roots, of which the first signed the bootstrap record."""
    monkeypatch.chdir(tmp_path)
    signers = [Ed25519Signer.generate() for _ in range(3)]
    for number, signer in enumerate(signers):
        signer.save(tmp_path / f"root-{number}.pem")
    genesis = create_genesis(signers[0], Ed25519Signer.generate(), "global-control", "global")
    (tmp_path / "genesis.bin").write_bytes(genesis.SerializeToString())
    return signers


async def rotation(old: int, new: int, out: str, *options: str) -> CliResult:
    return await ctl(
        "pki", "root", "rotate", "--genesis", "genesis.bin", "--old-key", f"root-{old}.pem",
        "--new-key", f"root-{new}.pem", "--out", out, *options,
    )  # fmt: skip


async def test_a_ceremony_writes_a_chain_and_prints_the_new_root(roots: list[Ed25519Signer]) -> None:
    result = await rotation(0, 1, "once.bin")
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.strip() == roots[1].public_key.hex()
    result = await rotation(1, 2, "twice.bin", "--chain", "once.bin", "-o", "json")
    assert json.loads(result.out)["rootPublicKey"] == roots[2].public_key.hex()
    chain = read_chain(content("twice.bin"))
    assert root_keys_in_chain(chain.rotations) == [root.public_key for root in roots]


async def test_a_ceremony_with_the_wrong_keys_or_files_writes_nothing(roots: list[Ed25519Signer]) -> None:
    assert (await rotation(1, 2, "out.bin")).exit_code == ExitCode.USAGE
    assert (await rotation(0, 0, "out.bin")).exit_code == ExitCode.USAGE
    assert (await rotation(0, 1, "out.bin", "--chain", "genesis.bin")).exit_code != ExitCode.OK
    assert not is_there("out.bin")
    await rotation(0, 1, "out.bin")
    before = content("out.bin")
    again = await rotation(0, 2, "out.bin")
    assert again.exit_code != ExitCode.OK
    assert content("out.bin") == before


async def test_encrypted_key_prompts_for_its_passphrase(
    roots: list[Ed25519Signer], monkeypatch: pytest.MonkeyPatch
) -> None:
    key, passphrase = SigningKey.generate(), b"correct horse battery"
    put("root-3.pem", to_pem(key, passphrase))
    monkeypatch.setattr("click.prompt", lambda *_, **__: passphrase.decode())
    result = await rotation(0, 3, "out.bin")
    assert result.out.strip() == key.public_key().public_bytes_raw().hex()


async def test_a_chain_is_verified_without_a_controller(roots: list[Ed25519Signer]) -> None:
    await rotation(0, 1, "once.bin")
    for root in roots[:2]:
        result = await ctl("pki", "root", "verify", "once.bin", "--root-key", root.public_key.hex())
        assert result.exit_code == ExitCode.OK
    assert "signed the bootstrap record" in result.out
    result = await ctl("pki", "root", "verify", "once.bin", "--root-key", roots[2].public_key.hex())
    assert result.exit_code == ExitCode.NOT_INTACT
    data = bytearray(content("once.bin"))
    data[-1] ^= 1
    put("forged.bin", bytes(data))
    result = await ctl("pki", "root", "verify", "forged.bin")
    assert result.exit_code == ExitCode.NOT_INTACT
    assert "ROOT_KEY_ROTATION_SIGNATURE_INVALID" in result.err


async def test_a_chain_is_published_as_a_whole(
    roots: list[Ed25519Signer], serve: Serve, controller: ScriptedController
) -> None:
    await rotation(0, 1, "once.bin")
    receipt = receipt_pb2.WriteReceipt(controller="global-control", domain="global")
    reply = signing_key_pb2.PublishRootChainResponse(published_count=1, receipt=receipt)
    controller.on(signing_key_pb2.PublishRootChainRequest, reply)
    address = await serve(controller)
    result = await ctl("pki", "root", "publish", "once.bin", "--server", address)
    assert result.exit_code == ExitCode.OK
    assert "1 new root published" in result.out
    (request,) = controller.requests(signing_key_pb2.PublishRootChainRequest)
    assert request.chain == read_chain(content("once.bin"))
    assert request.request_id
    result = await ctl("pki", "root", "publish", "genesis.bin", "--server", address)
    assert result.exit_code == ExitCode.USAGE
    assert len(controller.requests(signing_key_pb2.PublishRootChainRequest)) == 1


async def test_a_controllers_chain_is_shown_and_written(
    roots: list[Ed25519Signer], serve: Serve, controller: ScriptedController
) -> None:
    chain = signing_key_pb2.RootChain(rotations=[sign_rotation([], bytes(32), roots[0], roots[1])])
    reply = signing_key_pb2.GetRootChainResponse(
        configured_public_key=roots[0].public_key, current_public_key=roots[1].public_key, chain=chain
    )
    never = signing_key_pb2.GetRootChainResponse(configured_public_key=roots[0].public_key)
    controller.on(signing_key_pb2.GetRootChainRequest, reply, never)
    address = await serve(controller)
    result = await ctl("pki", "root", "chain", "--out", "out.bin", "--server", address)
    assert result.exit_code == ExitCode.OK
    [first, second] = [line for line in result.out.splitlines() if len(line) > 64][-2:]
    assert roots[0].public_key.hex() in first
    assert "trusted" in first
    assert "current" in second
    assert read_chain(content("out.bin")) == chain
    result = await ctl("pki", "root", "chain", "--out", "none.bin", "--server", address)
    assert "no record of a root key rotation" in result.err
    assert not is_there("none.bin")


async def test_root_chain_is_shown_and_extracted_from_a_bundle(roots: list[Ed25519Signer], tmp_path: Path) -> None:
    export = Export(tmp_path)
    head = export.head()
    head.root_chain.append(sign_rotation([], bytes(32), roots[0], roots[1]))
    export.head = lambda: head
    [path] = export.written()
    result = await ctl("bundle", "inspect", str(path), "--root-chain", "out.bin")
    assert result.exit_code == ExitCode.OK, result.err
    assert roots[1].public_key.hex() in result.out.replace("\n", "")
    assert read_chain(content("out.bin")).rotations[0] == head.root_chain[0]
    key = export.region.signer.public_key.hex()
    result = await ctl("bundle", "verify", str(path), "--exporter-key", key)
    assert result.exit_code == ExitCode.OK, result.err
    assert roots[0].public_key.hex() in result.out.replace("\n", "")
