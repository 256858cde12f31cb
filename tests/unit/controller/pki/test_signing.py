from pathlib import Path

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.chain import compute_key_id
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import new_tls_key, to_pem


def test_key_id_is_a_digest_of_the_public_key() -> None:
    signer = Ed25519Signer.generate()
    assert signer.key_id == compute_key_id(signer.public_key)
    assert len(signer.key_id) == 16


def test_saved_key_round_trips_and_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    signer = Ed25519Signer.generate()
    path = tmp_path / "key.pem"
    signer.save(path)
    assert Ed25519Signer.load(path).public_key == signer.public_key
    assert path.stat().st_mode & 0o777 == 0o600


def test_existing_key_is_never_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    first = Ed25519Signer.generate()
    first.save(path)
    with pytest.raises(FileExistsError):
        Ed25519Signer.generate().save(path)
    assert Ed25519Signer.load(path).key_id == first.key_id


def test_invalid_key_file_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    for data in (to_pem(new_tls_key()), b"nothing"):
        path.write_bytes(data)
        with pytest.raises(KeyUnreadable, match=r"key\.pem: "):
            Ed25519Signer.load(path)
    with pytest.raises(FileNotFoundError):
        Ed25519Signer.load(tmp_path / "none.pem")
