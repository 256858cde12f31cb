"""`create statement` and `pki pins sign`: real keys in real files, without a controller."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from souverix.cli.exit_codes import ExitCode
from souverix.payloads.platforms import platform_list
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import is_envelope_signed_by, read_envelope, read_statement
from souverix.trust.evidence.pins import apply_rotations, read_pins
from souverix.trust.evidence.release_statements import PrivateKey, read_release_statement
from tests.support.builders.signers import Signer, pins_text
from tests.unit.cli.scripted import CliResult, ctl

STATEMENT = ("create", "statement", "--component", "app", "--component-version", "2")
DIGEST = sha256_digest(b"content")


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app.tar").write_bytes(b"content")
    return tmp_path


@pytest.mark.parametrize("kind", ["ed25519", "p384", "rsa"])
async def test_statement_subject_is_the_platform_list_digest(here: Path, kind: str) -> None:
    key: PrivateKey = ed25519.Ed25519PrivateKey.generate()
    if kind != "ed25519":
        is_rsa = kind == "rsa"
        key = rsa.generate_private_key(65537, 2048) if is_rsa else ec.generate_private_key(ec.SECP384R1())
    encrypted = serialization.BestAvailableEncryption(b"a passphrase")
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encrypted)
    (here / "key").write_bytes(pem)
    (here / "phrase").write_text("a passphrase\n")
    result = await ctl(
        *(*STATEMENT, "--counter", "7", "--rollback-from", "9", "--platform", "arm64/m1=app.tar"),
        *("--signing-key", "key", "--passphrase-file", "phrase", "--out", "out"),
    )
    assert result.exit_code == ExitCode.OK, result.err
    envelope = read_envelope((here / "out").read_bytes())
    statement = read_statement(envelope)
    stated = read_release_statement(statement)
    assert is_envelope_signed_by(envelope, key.public_key())
    assert (stated.component, stated.version, stated.counter, stated.rollback_from) == ("app", "2", 7, 9)
    listed = sha256_digest(platform_list([("arm64/m1", DIGEST)]).encode())
    assert statement.subjects == {listed.removeprefix("sha256:")}


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ((), "exactly one of --payload, --platform and --digest"),
        (("--digest", "sha256:1"), "invalid digest"),
        (("--platform", "arm64"), "ARCH[/MODEL]=FILE"),
        (("--digest", DIGEST, "--rollback-from", "7"), "must be greater than --counter"),
        (("--digest", DIGEST), "is not a PEM private key"),
    ],
)
async def test_bad_input_signs_nothing(here: Path, words: tuple[str, ...], cause: str) -> None:
    result = await ctl(*STATEMENT, "--counter", "7", "--signing-key", "app.tar", "--out", "out", *words)
    assert (cause in result.err, (here / "out").exists()) == (True, False), result.err


async def test_each_owner_signs_a_rotation_once(here: Path) -> None:
    alice, bob, carol, vendor = map(Signer, ("alice", "bob", "carol", "vendor"))
    sections = [signer.pinned(signs_pins=True) for signer in (alice, bob, carol)] + [vendor.pinned("a")]
    for name, generation, threshold in (("1", 1, 2), ("2", 2, 2), ("other", 2, 1)):
        (here / name).write_text(pins_text(*sections, generation=generation, threshold=threshold))

    async def sign(signer: Signer, file: str = "2") -> CliResult:
        key = ("--signing-key", signer.key_file(here), "--out", "out")
        return await ctl("pki", "pins", "sign", file, "--previous", "1", *key)

    assert "generation = 2" in (await sign(alice, "1")).err
    assert "not the key of a signer with signs_pins" in (await sign(vendor)).err
    for _ in range(2):
        assert "signed by alice: 1 more signature required" in (await sign(alice)).err
    assert "contains pins that differ" in (await sign(bob, "other")).err
    for signer in (bob, alice, carol):
        assert "signed by alice, bob: ready to publish" in (await sign(signer)).err
    last, _ = apply_rotations(read_pins((here / "1").read_bytes()), [(here / "out").read_bytes()])
    assert last.generation == 2
