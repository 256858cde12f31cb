"""Tests the key store's persistence, envelope encryption and precedence over configured files."""

import stat
from datetime import timedelta
from pathlib import Path

import pytest

from controller.config.sections import TlsSection
from controller.pki.credentials import read_credentials
from controller.pki.key_envelope import unwrap_keys, wrap_keys
from controller.pki.key_store import CA_ENTRY, KeyStore, SharedKeys, ca_to_pem
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import FilesUnusable, KeyUnreadable
from souverix.trust.files import write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from tests.support.builders.certificates import CertificateTree
from tests.unit.controller.harness import build_controller_config

REGION = "region-a"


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


def test_a_key_change_keeps_the_storage_key_and_a_replacement_renews_it(tmp_path: Path) -> None:
    store, old_key = KeyStore(tmp_path), Ed25519Signer.generate()
    store.initialize(old_key, {})
    storage_key = store.shared.storage_key
    changed = store.shared.with_changes(Ed25519Signer.generate(), {})

    assert unwrap_keys(wrap_keys(changed), storage_key).encode() == changed.encode()
    assert old_key.pem.splitlines()[1] not in changed.encode()
    with pytest.raises(KeyUnreadable):
        unwrap_keys(wrap_keys(changed), SharedKeys().get_storage_key(old_key))

    store.initialize(Ed25519Signer.generate(), {})
    with pytest.raises(KeyUnreadable):
        unwrap_keys(wrap_keys(store.shared), storage_key)


def test_modified_or_truncated_envelope_is_rejected() -> None:
    shared = SharedKeys().with_changes(Ed25519Signer.generate(), {})
    envelope = wrap_keys(shared)
    for at in range(0, len(envelope), 7):
        for spoiled in (envelope[:at], envelope[:at] + bytes([envelope[at] ^ 1]) + envelope[at + 1 :]):
            with pytest.raises(KeyUnreadable):
                unwrap_keys(spoiled, shared.storage_key)


def test_newer_certificate_takes_precedence(tmp_path: Path, certificate_tree: CertificateTree) -> None:
    authority, etc = certificate_tree.authorities[REGION], tmp_path / "etc"
    store, now = KeyStore(tmp_path), utc_now()

    def issue(directory: Path, age_s: int) -> object:
        key = new_tls_key()
        leaf = authority.issue(key.public_key(), Kind.CONTROLLER, "c", now - timedelta(seconds=age_s))
        directory.mkdir(exist_ok=True)
        write_identity(directory, to_pem(key), (leaf, *authority.intermediates))
        return leaf

    first = issue(etc, 30)
    write_roots(etc, authority.certificates[-1:])
    credentials = read_credentials(build_controller_config("c", REGION, tmp_path, b"", tls=TlsSection(str(etc))))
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
