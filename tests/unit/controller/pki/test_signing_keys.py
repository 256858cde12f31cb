"""Tests that the event log determines the active signing key, even after a crash during rotation."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.pki.key_store import NEXT_SIGNING_KEY, KeyStore
from controller.pki.signing import Ed25519Signer
from controller.pki.signing_keys import SigningKeys
from souverix.trust.errors import KeyUnreadable
from tests.federation_fixture import MemoryController, controller_below, root_controller


@pytest.fixture
def region() -> MemoryController:
    return controller_below(root_controller(), "region-a-control", "region-a")


@pytest.fixture
def path(tmp_path: Path, region: MemoryController) -> Path:
    made = tmp_path / "key.pem"
    region.signer.save(made)
    return made


def started(path: Path) -> SigningKeys:
    return SigningKeys(KeyStore(path.parent), path)


def prepare(keys: SigningKeys) -> Ed25519Signer:
    key = Ed25519Signer.generate()
    keys.store.replace(keys.store.shared.with_changes(keys.current, {NEXT_SIGNING_KEY: key.pem}))
    return key


def follow(keys: SigningKeys, region: MemoryController) -> None:
    keys.select_active_key(region.state, region.identity.origin, "region-a")


def succeed(region: MemoryController, key: Ed25519Signer) -> None:
    region.submit(lambda p: p.rotate_signing_key(key.public_key, principal="x"))


def test_next_key_signs_only_after_the_rotation_is_committed(
    path: Path, region: MemoryController
) -> None:
    keys = started(path)
    following = prepare(keys)
    follow(keys, region)
    assert keys.key_id == region.signer.key_id

    succeed(region, following)
    follow(keys, region)

    assert keys.key_id == following.key_id
    assert Ed25519Signer.load(path).key_id == region.signer.key_id


def test_rotation_recovers_from_a_crash_on_restart(path: Path, region: MemoryController) -> None:
    following = prepare(started(path))
    assert started(path).key_id == region.signer.key_id
    succeed(region, following)

    keys = started(path)
    follow(keys, region)

    assert keys.key_id == following.key_id


def test_log_from_before_a_rotation_continues_with_the_previous_key(
    path: Path, region: MemoryController
) -> None:
    keys = started(path)
    following = prepare(keys)
    keys.store.replace(keys.store.shared.with_changes(following, {}))
    path.unlink()

    keys = started(path)
    assert keys.key_id == following.key_id
    follow(keys, region)

    assert keys.key_id == region.signer.key_id


def test_key_file_is_a_rotation_candidate_until_it_becomes_active(
    path: Path, region: MemoryController
) -> None:
    keys, following = started(path), Ed25519Signer.generate()
    assert keys.find_offered_key(region.state, region.name) is None
    following.save(path.with_name("key.pem.next"))
    keys.reload()
    offered = keys.find_offered_key(region.state, region.name)
    assert offered is not None
    assert offered.key_id == following.key_id

    succeed(region, following)
    follow(keys, region)

    assert keys.key_id == following.key_id
    assert keys.find_offered_key(region.state, region.name) is None


def test_controller_that_lost_its_log_does_not_revert_to_the_configured_key(
    path: Path,
) -> None:
    KeyStore(path.parent).initialize(Ed25519Signer.generate(), {})
    Ed25519Signer.generate().save(path.with_name("key.pem.next"))
    empty = MemoryController("region-a-control", "region-a", Ed25519Signer.generate())
    assert started(path).find_offered_key(empty.state, empty.name) is None


def test_replaced_configured_key_is_not_a_rotation_candidate(
    path: Path, region: MemoryController
) -> None:
    KeyStore(path.parent).initialize(region.signer, {})
    path.write_bytes(Ed25519Signer.generate().pem)
    assert started(path).find_offered_key(region.state, region.name) is None


def test_invalid_key_file_provides_no_key(path: Path) -> None:
    path.with_name("key.pem.next").write_text("nonsense")
    with pytest.raises(KeyUnreadable):
        started(path)


def test_controller_requires_a_configured_or_stored_key(tmp_path: Path) -> None:
    with pytest.raises(KeyUnreadable, match="contains no signing key"):
        SigningKeys(KeyStore(tmp_path))


def test_rotation_is_applied_before_the_controller_receives_its_own_grant(path: Path) -> None:
    lonely = MemoryController("region-a-control", "region-a", Ed25519Signer.generate())
    keys = started(path)
    lonely.signer = keys.current
    following = prepare(keys)
    succeed(lonely, following)
    follow(keys, lonely)
    assert keys.key_id == following.key_id
