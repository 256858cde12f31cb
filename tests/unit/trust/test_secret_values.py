"""Secret values can be decrypted only with the node's key and at their original field path."""

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.trust.documents import Json
from souverix.trust.errors import SecretUnreadable
from souverix.trust.secret_values import (
    SecretFields,
    conceal_secrets,
    decrypt_secrets,
    encrypt_secret,
    encryption_key_id,
    fields_with_secrets,
    merge_secret_fields,
)

KEY = X25519PrivateKey.generate()
PASSWORD = "correct horse"
FIELDS: SecretFields = {"password": {}}


def secret(value: Json, *names: str) -> str:
    return encrypt_secret(value, KEY.public_key(), names)


def test_decryption_requires_the_key_and_ciphertexts_are_unique() -> None:
    document: Json = {"db": {"user": "gw", "password": secret(PASSWORD, "db", "password")}}
    assert decrypt_secrets(document, KEY) == {"db": {"user": "gw", "password": PASSWORD}}
    assert secret(PASSWORD) != secret(PASSWORD)
    other = X25519PrivateKey.generate()
    with pytest.raises(SecretUnreadable, match=f"{encryption_key_id(KEY.public_key())}.*set it again"):
        decrypt_secrets(document, other)


def test_ciphertext_hides_the_password_length() -> None:
    assert len(secret("a")) == len(secret("a" * 60))


def test_value_moved_to_another_field_cannot_be_decrypted() -> None:
    moved: Json = {"banner": secret(PASSWORD, "db", "password")}
    with pytest.raises(SecretUnreadable, match=r"secret banner .* for another field"):
        decrypt_secrets(moved, KEY)


def test_list_can_be_reordered() -> None:
    users: Json = [{"key": secret(name, "users", "key")} for name in ("a", "b")]
    assert isinstance(users, list)
    assert decrypt_secrets({"users": users[::-1]}, KEY) == {"users": [{"key": "b"}, {"key": "a"}]}


@pytest.mark.parametrize("damage", ["", "AAAA", "AA+/", "no base64!"])
def test_corrupt_value_is_reported(damage: str) -> None:
    with pytest.raises(SecretUnreadable, match="secret a is corrupt"):
        decrypt_secrets({"a": f"souverix-secret:{encryption_key_id(KEY.public_key())}:{damage}"}, KEY)


def test_unchanged_secret_is_reported_as_its_declared_ciphertext() -> None:
    declared: Json = {"port": 1, "password": secret(PASSWORD, "password")}
    assert conceal_secrets({"port": 2.0, "password": PASSWORD}, FIELDS, [declared], KEY) == {**declared, "port": 2.0}


@pytest.mark.parametrize("value", ["hunter2", 7.0, ["hunter2"], {"old": "hunter2"}])
def test_changed_secret_is_reported_encrypted(value: Json) -> None:
    declared: Json = {"password": secret(PASSWORD, "password")}
    shown = conceal_secrets({"password": value}, FIELDS, [declared], KEY)
    assert "hunter2" not in str(shown)
    assert decrypt_secrets(shown, KEY) == {"password": value}
    again = conceal_secrets({"password": value}, FIELDS, [declared, shown], KEY)
    assert again == shown, "it stays the same text"


def test_value_declared_in_plaintext_is_shown() -> None:
    before: Json = {"password": secret("old", "password")}
    declared: list[Json] = [{"password": "none"}, before]
    assert conceal_secrets({"password": "none"}, FIELDS, declared, KEY) == {"password": "none"}
    assert conceal_secrets({"password": "old"}, FIELDS, declared, KEY) == before


def test_secret_fields_are_identified_by_name() -> None:
    document: Json = {
        "db": {"user": "gw", "password": secret(PASSWORD, "db", "password")},
        "users": [{"key": secret("a", "users", "key")}],
        "port": 1,
    }
    found = fields_with_secrets(document)
    assert found == {"db": {"password": {}}, "users": {}}
    assert merge_secret_fields(found, {"db": {"token": {}}}) == {"db": {"password": {}, "token": {}}, "users": {}}
    assert fields_with_secrets({"port": 1}) is None
