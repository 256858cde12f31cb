"""Tests the key store's persistence, envelope encryption and precedence over configured files."""

from __future__ import annotations

import stat
from datetime import timedelta
from pathlib import Path

import pytest

from controller.config.sections import TlsSection
from controller.pki.credentials import read_credentials
from controller.pki.key_envelope import seal, unseal
from controller.pki.key_store import (
    CA_ENTRY,
    MAX_SIGNING_KEYS,
    NEXT_SIGNING_KEY,
    KeyStore,
    SharedKeys,
    ca_to_pem,
)
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import FilesUnusable, KeyUnreadable
from souverix.trust.files import write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from tests.certificates import CertificateTree
from tests.unit.controller.harness import config_of

REGION = "region-a"


def rotated(times: int) -> tuple[SharedKeys, list[Ed25519Signer]]:
    keys = [Ed25519Signer.generate()]
    shared = SharedKeys()
    for _ in range(times):
        keys.append(Ed25519Signer.generate())
        shared = shared.with_changes(keys[-2], {NEXT_SIGNING_KEY: keys[-1].pem}).with_changes(
            keys[-1], {}
        )
    return shared, keys


def test_ca_survives_a_restart_and_is_readable_only_by_its_owner(
    tmp_path: Path, certificate_tree: CertificateTree
) -> None:
    authority = certificate_tree.authorities[REGION]
    KeyStore(tmp_path).initialize(Ed25519Signer.generate(), {CA_ENTRY: ca_to_pem(authority)})

    found = KeyStore(tmp_path).load_ca(utc_now())

    assert found is not None
    assert found.certificates == authority.certificates
    assert found.key.public_key() == authority.key.public_key()
    assert stat.S_IMODE((tmp_path / "keys").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "keys" / "shared.json").stat().st_mode) == 0o600


def test_corrupt_store_is_not_treated_as_empty(tmp_path: Path) -> None:
    KeyStore(tmp_path).initialize(Ed25519Signer.generate(), {})
    (tmp_path / "keys" / "shared.json").write_text("{}")
    with pytest.raises(FilesUnusable, match=r"shared\.json"):
        KeyStore(tmp_path)


def test_limited_number_of_earlier_signing_keys_can_decrypt_the_envelope() -> None:
    shared, keys = rotated(MAX_SIGNING_KEYS)
    envelope = seal(shared)
    assert b"PRIVATE KEY" not in envelope
    for key in (keys[1], keys[-1]):
        assert unseal(envelope, [key]).encode() == shared.encode()
    for key in (keys[0], Ed25519Signer.generate()):
        with pytest.raises(KeyUnreadable):
            unseal(envelope, [key])


def test_earlier_keys_cannot_decrypt_the_envelope_after_an_upstream_grant() -> None:
    shared, keys = rotated(2)
    granted = Ed25519Signer.generate()
    envelope = seal(
        shared.with_changes(keys[-1], {NEXT_SIGNING_KEY: keys[0].pem}).with_changes(granted, {})
    )
    assert unseal(envelope, [granted]).has_signed_with(granted)
    with pytest.raises(KeyUnreadable):
        unseal(envelope, keys)


def test_modified_or_truncated_envelope_is_rejected() -> None:
    shared, keys = rotated(1)
    envelope = seal(shared)
    for at in range(0, len(envelope), 7):
        for spoiled in (
            envelope[:at],
            envelope[:at] + bytes([envelope[at] ^ 1]) + envelope[at + 1 :],
        ):
            with pytest.raises(KeyUnreadable):
                unseal(spoiled, keys)


def test_newer_certificate_takes_precedence(
    tmp_path: Path, certificate_tree: CertificateTree
) -> None:
    authority, etc = certificate_tree.authorities[REGION], tmp_path / "etc"
    store, now = KeyStore(tmp_path), utc_now()

    def issue(directory: Path, age_s: int) -> object:
        key = new_tls_key()
        leaf = authority.issue(
            key.public_key(), Kind.CONTROLLER, "c", now - timedelta(seconds=age_s)
        )
        directory.mkdir(exist_ok=True)
        write_identity(directory, to_pem(key), (leaf, *authority.intermediates))
        return leaf

    first = issue(etc, 30)
    write_roots(etc, authority.certificates[-1:])
    credentials = read_credentials(config_of("c", REGION, tmp_path, b"", tls=TlsSection(str(etc))))
    assert credentials is not None
    assert credentials.current.leaf == first

    for directory, age_s, counts in (
        (store.directory, 20, True),
        (etc, 25, False),
        (etc, -3600, False),  # Its issuer's clock was ahead.
        (etc, 10, True),
        (store.directory, 0, True),
    ):
        leaf = issue(directory, age_s)
        credentials.reload()
        assert (credentials.current.leaf == leaf) == counts
