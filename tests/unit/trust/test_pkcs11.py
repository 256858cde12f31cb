"""URIs, and keys in SoftHSM."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from pkcs11 import TokenFlag

from souverix.pkcs11 import process
from souverix.pkcs11.keys import (
    ensure_authority_key,
    ensure_signing_key,
    import_key,
    key_at,
    open_key,
)
from souverix.pkcs11.uri import KeyUri
from souverix.pkcs11.worker import check_pin_may_be_tried
from souverix.trust.errors import KeyUnavailable, KeyUnreadable
from souverix.trust.evidence.envelopes import read_envelope, signed_by
from souverix.trust.evidence.release_statements import PrivateKey, sign_envelope
from souverix.trust.keys import SigningKey, new_tls_key, read_signing_key, read_tls_key
from tests.softhsm import PIN, SoftHsm, halted_module

URI = "pkcs11:token=a;object=b?module-path=/m.so&pin-source=/pin"


def test_a_uri_is_decoded_and_written_again() -> None:
    uri = KeyUri.parse(
        "PKCS11:token=My%20HSM;id=%00%ff;object=a%3Bb;type=private?pin-source=file:///p%26&module-path=/m.so"
    )
    assert uri == KeyUri("/m.so", (("token", "My HSM"),), "/p&", "a;b", b"\0\xff")
    assert KeyUri.parse(str(uri)) == uri
    assert uri.sibling("1").sibling("2") == replace(uri, label="a;b@2", id=b"")


@pytest.mark.parametrize(
    "text",
    [
        f"{URI}&pin-value=7351",
        f"{URI}&pin=7351",
        f"{URI}&7351",
        f"{URI}%00",
        URI.replace("/pin", "7351"),
        URI.replace("/m.so", "m.so"),
        URI.replace("token=a;", ""),
        URI.replace(";object=b", ""),
        URI.replace("object=b", "object=b;object=c"),
        URI.partition("&")[0],
    ],
)
def test_an_unclear_uri_is_refused_and_not_quoted(text: str) -> None:
    with pytest.raises(KeyUnreadable) as caught:
        KeyUri.for_service(text)
    assert "7351" not in str(caught.value)


def test_keys_for_tls_and_for_the_log_cannot_be_named() -> None:
    for read in (read_tls_key, read_signing_key):
        with pytest.raises(KeyUnreadable, match="must be in a file"):
            read(URI.encode())


async def test_nothing_signs_on_the_event_loop() -> None:
    with pytest.raises(RuntimeError, match="event loop"):
        key_at(KeyUri.parse(URI), new_tls_key().public_key()).check()


def test_keys_of_each_type_sign_and_cannot_be_read(hsm: SoftHsm) -> None:
    keys: list[PrivateKey] = [
        new_tls_key(),
        ec.derive_private_key(7, ec.SECP384R1()),
        SigningKey.generate(),
        rsa.generate_private_key(65537, 2048),
    ]
    for number, key in enumerate(keys):
        import_key(key, hsm.uri(str(number)))
    keys += [ensure_authority_key(hsm.uri("4")), ensure_signing_key(hsm.uri("5"))]
    process.stop_processes()
    for number, key in enumerate(keys):
        found: object = open_key(str(hsm.uri(str(number))).encode())
        assert isinstance(found, PrivateKey)
        assert signed_by(read_envelope(sign_envelope("type", b"text", found)), key.public_key())
    assert ensure_authority_key(hsm.uri("4")).public_key() == keys[4].public_key()
    with pytest.raises(KeyUnreadable, match="not an ECDSA P-256 key"):
        ensure_authority_key(hsm.uri("5"))
    listed = hsm.tool("--pin", PIN, "--list-objects", "--type", "privkey").splitlines()
    access = [line.partition(":")[2].strip().split(", ") for line in listed if "Access:" in line]
    assert len(access) == len(keys)
    assert all("sensitive" in each and "extractable" not in each for each in access)


def test_another_key_is_neither_replaced_nor_believed(hsm: SoftHsm) -> None:
    first = import_key(new_tls_key(), hsm.uri("a"))
    with pytest.raises(KeyUnavailable, match="the signature is wrong"):
        import_key(new_tls_key(), hsm.uri("a"))
    first.check()


def test_a_wrong_pin_is_tried_once(hsm: SoftHsm) -> None:
    hsm.pin_file.write_text("not-the-pin\n")
    for is_tried in (True, False):
        with pytest.raises(KeyUnavailable, match="the PIN is wrong") as caught:
            ensure_authority_key(hsm.uri("a"))
        assert "not-the-pin" not in str(caught.value)
        assert ("user PIN count low" in hsm.tool("--list-slots")) is is_tried
        hsm.tool("--pin", PIN, "--list-objects")  # A login resets the count.
    hsm.pin_file.write_text(PIN)
    ensure_authority_key(hsm.uri("a"))


def test_the_last_attempt_is_left_to_a_person() -> None:
    uri = KeyUri.parse(URI)
    with pytest.raises(KeyUnavailable, match="would lock"):
        check_pin_may_be_tried(TokenFlag.USER_PIN_FINAL_TRY, uri)
    check_pin_may_be_tried(TokenFlag.USER_PIN_FINAL_TRY, replace(uri, pin_file=""))


def test_a_module_that_hangs_is_replaced(hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch) -> None:
    key = import_key(new_tls_key(), hsm.uri("a"))
    with halted_module(os.getpid()), monkeypatch.context() as impatient:
        impatient.setattr(process, "HUNG_S", 0.01)
        with pytest.raises(KeyUnavailable, match="does not answer"):
            key.check()
        impatient.undo()
        key.check()


def test_a_late_answer_is_not_taken_for_the_next(
    hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = import_key(new_tls_key(), hsm.uri("a"))
    monkeypatch.setattr(process, "THREAD_WAIT_S", 0.01)
    with halted_module(os.getpid()), ThreadPoolExecutor() as threads:
        assert "does not answer" in str(threads.submit(key.check).exception())
    key.check()
