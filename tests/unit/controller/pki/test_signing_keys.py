"""Tests that a replica switches to its next signing key when the event log contains the grant."""

from pathlib import Path

import pytest

from controller.pki.key_store import NEXT_SIGNING_KEY, KeyStore
from controller.pki.signing import Ed25519Signer
from controller.pki.signing_keys import SigningKeys
from souverix.trust.errors import KeyUnreadable
from tests.support.fakes.memory_controller import child_controller, root_controller


def test_the_next_key_signs_only_after_its_grant_even_across_restarts(tmp_path: Path) -> None:
    root, next_key = root_controller(), Ed25519Signer.generate()
    region = child_controller(root, "region-control", "region")
    KeyStore(tmp_path).initialize(region.signer, {NEXT_SIGNING_KEY: next_key.pem})

    def restart() -> SigningKeys:
        keys = SigningKeys(KeyStore(tmp_path))
        keys.select_active_key(region.state, region.identity.origin, "region")
        return keys

    assert restart().key_id == region.signer.key_id
    root.grant_next_key(region, next_key)
    region.receive_from(root)
    assert restart().key_id == next_key.key_id


def test_a_stored_key_takes_precedence_over_the_configured_key(tmp_path: Path) -> None:
    stored_key, path = Ed25519Signer.generate(), tmp_path / "key.pem"
    Ed25519Signer.generate().save(path)
    KeyStore(tmp_path).initialize(stored_key, {})
    assert SigningKeys(KeyStore(tmp_path), path).key_id == stored_key.key_id


def test_controller_requires_a_configured_or_stored_key(tmp_path: Path) -> None:
    with pytest.raises(KeyUnreadable, match="contains no signing key"):
        SigningKeys(KeyStore(tmp_path))
