"""Keys in a PKCS#11 token, with SoftHSM."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from souverix.pkcs11 import process
from souverix.pkcs11.keys import ensure_ca_key, ensure_signing_key, import_key, open_key
from souverix.trust.errors import KeyUnavailable, KeyUnreadable
from souverix.trust.evidence.envelopes import is_envelope_signed_by, read_envelope
from souverix.trust.evidence.release_statements import PrivateKey, sign_envelope
from souverix.trust.keys import SigningKey, new_tls_key
from tests.support.processes.softhsm import PIN, SoftHsm, halted_module


def test_every_key_type_can_sign_and_is_not_extractable(hsm: SoftHsm) -> None:
    keys: list[PrivateKey] = [
        new_tls_key(),
        ec.derive_private_key(7, ec.SECP384R1()),
        SigningKey.generate(),
        rsa.generate_private_key(65537, 2048),
    ]
    for number, key in enumerate(keys):
        import_key(key, hsm.uri(str(number)))
    keys += [ensure_ca_key(hsm.uri("4")), ensure_signing_key(hsm.uri("5"))]
    process.stop_processes()
    for number, key in enumerate(keys):
        found: object = open_key(str(hsm.uri(str(number))).encode())
        assert isinstance(found, PrivateKey)
        assert is_envelope_signed_by(read_envelope(sign_envelope("type", b"text", found)), key.public_key())
    assert ensure_ca_key(hsm.uri("4")).public_key() == keys[4].public_key()
    with pytest.raises(KeyUnreadable, match="not an ECDSA P-256 key"):
        ensure_ca_key(hsm.uri("5"))
    listed = hsm.tool("--pin", PIN, "--list-objects", "--type", "privkey").splitlines()
    access = [line.partition(":")[2].strip().split(", ") for line in listed if "Access:" in line]
    assert len(access) == len(keys)
    assert all("sensitive" in line and "extractable" not in line for line in access)


def test_import_over_a_different_key_fails_and_preserves_that_key(hsm: SoftHsm) -> None:
    first = import_key(new_tls_key(), hsm.uri("a"))
    with pytest.raises(KeyUnavailable, match="returned an invalid signature"):
        import_key(new_tls_key(), hsm.uri("a"))
    first.check()


def test_a_wrong_pin_is_tried_once(hsm: SoftHsm) -> None:
    hsm.pin_file.write_text("not-the-pin\n")
    for is_tried in (True, False):
        with pytest.raises(KeyUnavailable, match="incorrect PIN") as exc_info:
            ensure_ca_key(hsm.uri("a"))
        assert "not-the-pin" not in str(exc_info.value)
        assert ("user PIN count low" in hsm.tool("--list-slots")) is is_tried
        hsm.tool("--pin", PIN, "--list-objects")  # A login resets the count.
    hsm.pin_file.write_text(PIN)
    ensure_ca_key(hsm.uri("a"))


def test_hung_pkcs11_module_is_restarted(hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch) -> None:
    key = import_key(new_tls_key(), hsm.uri("a"))
    with halted_module(os.getpid()), monkeypatch.context() as impatient:
        impatient.setattr(process, "WORKER_TIMEOUT_S", 0.01)
        with pytest.raises(KeyUnavailable, match="timed out waiting for the PKCS#11 token"):
            key.check()
        impatient.undo()
        key.check()


def test_late_response_is_not_matched_to_the_next_request(hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch) -> None:
    key = import_key(new_tls_key(), hsm.uri("a"))
    monkeypatch.setattr(process, "THREAD_WAIT_S", 0.01)
    with halted_module(os.getpid()), ThreadPoolExecutor() as threads:
        assert "timed out waiting for the PKCS#11 token" in str(threads.submit(key.check).exception())
    key.check()
