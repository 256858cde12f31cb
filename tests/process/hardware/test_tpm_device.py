"""TPM behaviour that Souverix relies on, tested with swtpm and cross-checked with tpm2-tools and swtpm_setup."""

import hashlib
import os
import select
import shutil
import struct
import subprocess
import threading
import tty
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.tpm import templates
from souverix.tpm.connection import Capability, Command, open_connection
from souverix.tpm.credentials import make_credential
from souverix.tpm.device import MAX_WAITING_CALLS, Tpm
from souverix.tpm.errors import OtherTpmError, TpmClearedError, TpmCommandError, TpmUnavailableError
from souverix.tpm.keys import NodeKeys
from souverix.tpm.structures import (
    CERTIFICATION,
    FIXED_KEY_ATTRIBUTES,
    Attest,
    Attribute,
    KeyKind,
    Public,
    verify_attest,
)
from souverix.tpm.templates import ENDORSEMENT_PROFILES
from tools.lab.swtpm import Swtpm
from tools.lab.waiting import DEADLINE_S

NewTpm = Callable[..., Swtpm]
ECDSA = ec.ECDSA(hashes.SHA256())
NONCE = bytes(range(32))
LOCKOUT_COUNTER = 0x20E


def run(*command: str | Path) -> bytes:
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed")
    return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


def tool(swtpm: Swtpm, name: str, *arguments: str | Path) -> bytes:
    return run(f"tpm2_{name}", f"--tcti=swtpm:path={swtpm.path}", *arguments)


def quote_and_verify(keys: NodeKeys, bank: str = "sha256") -> Attest:
    signed = keys.tpm.quote(keys.attestation.wrapped, {bank: range(24)}, NONCE)
    return verify_attest(keys.attestation.public, *signed)


def use_all(keys: NodeKeys) -> None:
    """Runs each operation of a node, and checks its result."""
    tpm, attestation = keys.tpm, keys.attestation
    for endorsement in tpm.endorsement_keys():
        credential = make_credential(endorsement.public, attestation.public.name, NONCE)
        assert tpm.activate(endorsement, attestation.wrapped, *credential) == NONCE
    signed = tpm.certify(keys.tls.wrapped, attestation.wrapped, NONCE)
    stated = verify_attest(attestation.public, *signed)
    assert (stated.type, stated.certified_name) == (CERTIFICATION, keys.tls.public.name)
    assert stated.extra_data == quote_and_verify(keys).extra_data == NONCE
    keys.tls.public_key().verify(keys.tls.sign(b"text", ECDSA), b"text", ECDSA)
    peer = ec.generate_private_key(ec.SECP256R1())
    shared = peer.exchange(ec.ECDH(), keys.secrets.public_key())
    assert keys.secrets.exchange(ec.ECDH(), peer.public_key()) == shared


def wrong_passwords(swtpm: Swtpm) -> int:
    with open_connection(swtpm.path, DEADLINE_S) as connection:
        return int.from_bytes(
            connection.get_capability(Capability.PROPERTIES, LOCKOUT_COUNTER, 1).read_remaining()[-4:]
        )


def test_power_loss_does_not_count_as_an_authorization_failure(new_tpm: NewTpm) -> None:
    swtpm = new_tpm(endorsement_keys=tuple(ENDORSEMENT_PROFILES))
    keys = NodeKeys.create(swtpm.tpm)
    assert list(keys.endorsement_fingerprints) == swtpm.fingerprints
    first = quote_and_verify(keys).counters
    for _ in range(10):
        use_all(keys)
        swtpm.power_cut()
    assert wrong_passwords(swtpm) == 0
    assert quote_and_verify(keys).counters.reset == first.reset + 10


def test_three_power_losses_lock_out_a_default_key_but_not_node_keys(
    new_tpm: NewTpm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swtpm = new_tpm(endorsement_keys=("p256", "p384"))
    ours = NodeKeys.create(swtpm.tpm)
    monkeypatch.setattr(templates, "_NODE_KEY_ATTRIBUTES", FIXED_KEY_ATTRIBUTES | Attribute.USER_WITH_AUTH)
    usual = swtpm.tpm.create(KeyKind.SIGNING)
    for _ in range(3):
        swtpm.tpm.sign(usual, NONCE)
        swtpm.power_cut()
    assert wrong_passwords(swtpm) == 3
    with pytest.raises(TpmCommandError, match="locked out after too many wrong passwords"):
        swtpm.tpm.sign(usual, NONCE)
    use_all(ours)


@pytest.mark.parametrize("kind", ENDORSEMENT_PROFILES)
def test_a_credential_needs_its_attestation_key(new_tpm: NewTpm, kind: str) -> None:
    tpm = new_tpm(endorsement_keys=[kind]).tpm
    [endorsement] = tpm.endorsement_keys()
    named, other = tpm.create(KeyKind.ATTESTATION), tpm.create(KeyKind.ATTESTATION)
    with pytest.raises(TpmCommandError, match="ACTIVATE_CREDENTIAL"):
        tpm.activate(endorsement, other, *make_credential(endorsement.public, named.public.name, NONCE))


def test_a_credential_needs_its_tpm(new_tpm: NewTpm) -> None:
    tpm = new_tpm().tpm
    [own], [other] = tpm.endorsement_keys(), new_tpm().tpm.endorsement_keys()
    key = tpm.create(KeyKind.ATTESTATION)
    with pytest.raises(TpmCommandError, match="ACTIVATE_CREDENTIAL"):
        tpm.activate(own, key, *make_credential(other.public, key.public.name, NONCE))


def test_attestation_key_does_not_sign_external_digests(new_tpm: NewTpm) -> None:
    with pytest.raises(TpmCommandError, match="SIGN"):
        NodeKeys.create(new_tpm().tpm).attestation.sign(b"\xffTCG", ECDSA)


def test_stopped_cleared_and_replaced_tpms_are_distinguished(new_tpm: NewTpm) -> None:
    swtpm = new_tpm()
    keys, endorsement = NodeKeys.create(swtpm.tpm), swtpm.tpm.endorsement_keys()
    swtpm.stop()
    with pytest.raises(TpmUnavailableError):
        keys.check()
    swtpm.start()
    keys.check()

    swtpm.clear()
    with pytest.raises(TpmClearedError):
        keys.check()
    assert swtpm.tpm.endorsement_keys() == endorsement
    new = NodeKeys.create(swtpm.tpm)
    use_all(new)
    assert quote_and_verify(new).counters[:2] == (0, 0)  # and so they are not masked

    swtpm.replace()
    with pytest.raises(OtherTpmError):
        new.check()


def test_cloned_tpm_has_the_same_keys_but_is_detectable_by_its_counters(new_tpm: NewTpm) -> None:
    swtpm = new_tpm()
    keys = NodeKeys.create(swtpm.tpm)
    with swtpm.clone() as clone:
        assert quote_and_verify(NodeKeys.from_pem(keys.to_pem(), clone.tpm)).counters > quote_and_verify(keys).counters


def test_stored_keys_load_without_the_tpm_and_corruption_is_detected(new_tpm: NewTpm) -> None:
    swtpm = new_tpm()
    keys = NodeKeys.create(swtpm.tpm)
    swtpm.stop()
    text = b"before\n" + keys.to_pem() + b"after\n"
    assert NodeKeys.from_pem(text) == keys
    assert NodeKeys.from_pem(text).tpm.path == swtpm.path
    lines = text.splitlines(keepends=True)
    lines[-5] = lines[-5].swapcase()
    with pytest.raises(ValueError, match="corrupt"):
        NodeKeys.from_pem(b"".join(lines))


def test_quote_covers_pcrs_from_active_banks_only(new_tpm: NewTpm) -> None:
    swtpm = new_tpm(banks=["sha384"])
    swtpm.extend(9, b"e" * 48, "sha384")
    keys = NodeKeys.create(swtpm.tpm)
    values = swtpm.tpm.read_pcrs({"sha256": range(24), "sha384": range(24)})
    assert (swtpm.tpm.get_active_banks(), values["sha256"]) == (["sha384"], {})
    assert values["sha384"][9] == hashlib.sha384(bytes(48) + b"e" * 48).digest()
    assert quote_and_verify(keys, "sha384").digest == hashlib.sha256(b"".join(values["sha384"].values())).digest()
    inactive = quote_and_verify(keys)
    assert (inactive.selection, inactive.digest) == ({"sha256": ()}, hashlib.sha256().digest())


def test_tpm2_tools_accept_our_quote(new_tpm: NewTpm, tmp_path: Path) -> None:
    key = NodeKeys.create(new_tpm().tpm).attestation
    attest, signature = key.tpm.quote(key.wrapped, {"sha256": (0, 7)}, NONCE)
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    files = {"public": public, "message": attest, "signature": signature}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    run("tpm2_checkquote", *(f"--{name}={tmp_path / name}" for name in files), "-q", NONCE.hex())
    printed = run("tpm2_print", "-t", "TPMS_ATTEST", tmp_path / "message").decode()
    counters = verify_attest(key.public, attest, signature).counters
    assert f"clock: {counters.clock_ms}\n  resetCount: {counters.reset}\n" in printed
    assert "pcrSelect: 810000" in printed


def test_derived_endorsement_keys_match_other_tools(new_tpm: NewTpm, tmp_path: Path) -> None:
    run("swtpm_setup", "--tpm2", "--tpmstate", tmp_path, "--createek")
    swtpm = new_tpm(state=tmp_path)
    tool(swtpm, "createek", "-G", "ecc", "-c", "0x81010002")
    with open_connection(swtpm.path, DEADLINE_S) as connection:
        theirs = [Public.parse(connection.read_public(profile.handle)) for profile in ENDORSEMENT_PROFILES.values()]
    swtpm.clear()
    assert tool(swtpm, "getcap", "handles-persistent") == b""
    assert [key.public for key in swtpm.tpm.endorsement_keys()] == theirs


def test_long_certificate_is_read_in_chunks_without_padding(new_tpm: NewTpm) -> None:
    swtpm = new_tpm(endorsement_keys=())
    sequence = b"\x30\x82" + (1506).to_bytes(2) + bytes(range(251)) * 6
    swtpm.store(ENDORSEMENT_PROFILES["p256"].certificate_index, sequence.ljust(1600, b"\xff"))
    assert [key.certificate for key in swtpm.tpm.endorsement_keys()] == [sequence]


def test_only_an_endorsement_password_blocks_key_creation_and_the_suggested_fix_works(new_tpm: NewTpm) -> None:
    swtpm = new_tpm()
    for hierarchy in ("owner", "lockout", "endorsement"):
        tool(swtpm, "changeauth", "-c", hierarchy, "word")
    with pytest.raises(TpmUnavailableError, match="tpm2_changeauth -c endorsement -p PASSWORD"):
        NodeKeys.create(swtpm.tpm)
    tool(swtpm, "changeauth", "-c", "endorsement", "-p", "word")
    use_all(NodeKeys.create(swtpm.tpm))


def test_leftover_handles_are_flushed_and_none_are_leaked(new_tpm: NewTpm, tmp_path: Path) -> None:
    swtpm = new_tpm()
    for _ in range(3):
        tool(swtpm, "createprimary", "-G", "ecc", "-c", tmp_path / "context")
    assert len(tool(swtpm, "getcap", "handles-transient").splitlines()) == 3
    use_all(NodeKeys.create(swtpm.tpm))
    for kind in ("transient", "loaded-session"):
        assert tool(swtpm, "getcap", f"handles-{kind}") == b""


def test_independent_clients_can_share_a_tpm(new_tpm: NewTpm) -> None:
    path = new_tpm().path
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda _: use_all(NodeKeys.create(Tpm(path, DEADLINE_S))), range(6)))


async def test_tpm_calls_never_block_the_event_loop(new_tpm: NewTpm) -> None:
    tpm = new_tpm().tpm
    with pytest.raises(RuntimeError, match="event loop"):
        tpm.get_active_banks()
    assert "sha256" in await tpm.run(tpm.get_active_banks)


def test_call_queue_is_limited() -> None:
    tpm, go_on = Tpm("none"), threading.Event()
    *accepted, rejection = [tpm.submit(go_on.wait) for _ in range(MAX_WAITING_CALLS + 1)]
    assert accepted.pop(1).cancel()
    go_on.set()
    assert isinstance(rejection.exception(), TpmUnavailableError)
    assert all(task.result() for task in accepted)
    assert tpm.submit(go_on.wait).result()


def test_waiting_for_a_tpm_times_out(new_tpm: NewTpm) -> None:
    swtpm = new_tpm()
    with open_connection(swtpm.path, DEADLINE_S), pytest.raises(TpmUnavailableError, match="did not respond"):
        Tpm(swtpm.path, timeout_s=0.05).get_active_banks()
    assert swtpm.tpm.get_active_banks()


def test_character_device_is_retried_until_ready() -> None:
    """A raw terminal simulates the device and the test simulates the TPM, because swtpm is always ready."""
    far, near = os.openpty()
    tty.setraw(near)
    no_handles, one_bank = bytes(9), bytes(8) + b"\1\0\x0b\3\xff\xff\xff"
    not_ready = [(code, b"") for code in (0x908, 0x90A, 0x922)]
    tpm = Tpm(os.ttyname(near), DEADLINE_S)
    banks = tpm.submit(tpm.get_active_banks)
    with open(far, "r+b", buffering=0) as device, open(near, "rb"):
        for code, body in [*[(0, no_handles)] * 2, *not_ready, (0, one_bank), *[(0, no_handles)] * 2]:
            assert select.select([device], [], [], DEADLINE_S)[0]
            assert device.read(4096)[6:10] == Command.GET_CAPABILITY.to_bytes(4)
            device.write(struct.pack(">HII", 0x8001, 10 + len(body), code) + body)
        assert banks.result() == ["sha256"]


def test_wrong_device_path_is_reported_and_not_written_to(tmp_path: Path) -> None:
    tpm = Tpm(tmp_path / "file")
    with pytest.raises(TpmUnavailableError, match="no TPM found at"):
        tpm.get_active_banks()
    tpm.path.write_text("mine")
    with pytest.raises(TpmUnavailableError, match="neither a character device nor a socket"):
        tpm.get_active_banks()
    assert tpm.path.read_text() == "mine"
