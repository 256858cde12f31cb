"""PKCS#11 URIs and restrictions on token-backed keys."""

from dataclasses import replace

import pytest
from pkcs11 import TokenFlag

from souverix.pkcs11.keys import key_from_uri
from souverix.pkcs11.uri import KeyUri
from souverix.pkcs11.worker import check_pin_may_be_tried
from souverix.trust.errors import KeyUnavailable, KeyUnreadable
from souverix.trust.keys import new_tls_key, read_signing_key, read_tls_key

URI = "pkcs11:token=a;object=b?module-path=/m.so&pin-source=/pin"


def test_uri_round_trips() -> None:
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
def test_ambiguous_uri_is_rejected_and_not_echoed(text: str) -> None:
    with pytest.raises(KeyUnreadable) as exc_info:
        KeyUri.for_service(text)
    assert "7351" not in str(exc_info.value)


def test_tls_and_event_signing_keys_cannot_be_pkcs11_uris() -> None:
    for read in (read_tls_key, read_signing_key):
        with pytest.raises(KeyUnreadable, match="must be in a file"):
            read(URI.encode())


async def test_signing_never_runs_on_the_event_loop() -> None:
    with pytest.raises(RuntimeError, match="event loop"):
        key_from_uri(KeyUri.parse(URI), new_tls_key().public_key()).check()


def test_final_pin_attempt_is_reserved_for_manual_entry() -> None:
    uri = KeyUri.parse(URI)
    with pytest.raises(KeyUnavailable, match="would lock"):
        check_pin_may_be_tried(TokenFlag.USER_PIN_FINAL_TRY, uri)
    check_pin_may_be_tried(TokenFlag.USER_PIN_FINAL_TRY, replace(uri, pin_file=""))
