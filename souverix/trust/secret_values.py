"""Secret values in configurations. They are encrypted where they are written, and only the node's agent decrypts them.

In a JSON document, an encrypted value is a text: "souverix-secret:", the id of the node's key, ":" and the ciphertext
in base64url. It is encrypted by HPKE (RFC 9180): X25519, HKDF-SHA256, AES-256-GCM. Nobody in between can move it to
another field, where a program might show it, because it can only be decrypted under its own field names.

A domain's secret has the name of the domain's key in the place of the id: "DOMAIN/SALT/ID". It reaches the node as it
is. Beside it, the node's controller sends the same value, encrypted for the node.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import rfc8785

from souverix.trust.errors import SecretNotDelivered, SecretUnreadable

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

    from souverix.trust.documents import Json

PREFIX: Final = "souverix-secret:"

_KEY_NAME: Final = re.compile(rf"{PREFIX}([\w.-]{{1,63}}/[0-9a-f]{{16}}/[0-9a-f]{{16}}):", re.ASCII)

#: Values are filled up with blanks to a multiple of this, so that the ciphertext does not show how long a password is.
_BLOCK_BYTES: Final = 64

#: Names of the fields from the document's root to a value. Places in lists do not count.
Names = tuple[str, ...]

#: Fields that can contain secrets, by name, each with those below it. Without any below, the whole value is secret.
Fields = dict[str, "Fields"]


def key_id_of(key: X25519PublicKey) -> str:
    """The id of a key: the first 16 hexadecimal digits of its SHA-256."""
    return hashlib.sha256(key.public_bytes_raw()).hexdigest()[:16]


def id_of(text: str) -> str:
    """The id of an encrypted value: the first 32 hexadecimal digits of the SHA-256 of its text."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def key_name_of(text: str) -> str:
    """The name of the domain's key for which a value is encrypted; empty if it is no domain's secret."""
    found = _KEY_NAME.match(text)
    return found[1] if found else ""


def domain_of(key_name: str) -> str:
    """The domain of a key."""
    return key_name.partition("/")[0]


def secrets_in(document: Json, names: Names = ()) -> Iterator[tuple[Names, str]]:
    """Yields each encrypted value of a document, after the names of its field."""
    if isinstance(document, dict):
        for name, each in sorted(document.items()):
            yield from secrets_in(each, (*names, name))
    elif isinstance(document, list):
        for each in document:
            yield from secrets_in(each, names)
    elif isinstance(document, str) and document.startswith(PREFIX):
        yield names, document


def encrypted(value: Json, key: X25519PublicKey, names: Names, key_name: str = "") -> str:
    """Encrypts the value of the field with these names. Each call returns another text. Raises ValueError.

    `key_name` is given for the key of a domain.
    """
    plain = rfc8785.dumps(value)
    plain += b" " * (-len(plain) % _BLOCK_BYTES)
    ciphertext = suite().encrypt(plain, key, _info(names, key_name))
    return f"{PREFIX}{key_name or key_id_of(key)}:{base64.urlsafe_b64encode(ciphertext).decode()}"


def decrypted(
    document: Json,
    key: X25519PrivateKey,
    names: Names = (),
    delivered: Mapping[str, str] | None = None,
) -> Json:
    """The document with all its secret values in clear. Raises SecretUnreadable.

    `delivered` has the domains' secrets by id, encrypted for `key`.
    """
    if isinstance(document, dict):
        return {
            name: decrypted(each, key, (*names, name), delivered) for name, each in document.items()
        }
    if isinstance(document, list):
        return [decrypted(each, key, names, delivered) for each in document]
    if isinstance(document, str) and document.startswith(PREFIX):
        return _decrypted_value((delivered or {}).get(id_of(document), document), key, names)
    return document


def fields_with_secrets(document: Json) -> Fields | None:
    """The fields of a document that contain encrypted values; None if there are none."""
    if isinstance(document, dict):
        found = {name: fields_with_secrets(each) for name, each in document.items()}
        return {name: below for name, below in found.items() if below is not None} or None
    return {} if has_secrets(document) else None


def joined(fields: Fields, more: Fields) -> Fields:
    """The fields of both."""
    return fields | {name: joined(fields.get(name, {}), below) for name, below in more.items()}


def hidden(
    document: Json,
    secret: Fields,
    declared: Sequence[Json],
    key: X25519PrivateKey,
    names: Names = (),
    delivered: Mapping[str, str] | None = None,
) -> Json:
    """The document as it may leave the node, if these fields can contain secrets. `declared` are the documents from
    which it can come, with their secrets encrypted.

    A value that was declared appears as it was declared. Any other value in the place of a secret is encrypted, because
    somebody may have changed a password by hand.
    """
    if isinstance(document, dict) and secret:
        levels: list[dict[str, Json]] = [each for each in declared if isinstance(each, dict)]
        return document | {
            name: hidden(
                document[name],
                below,
                [level[name] for level in levels if name in level],
                key,
                (*names, name),
                delivered,
            )
            for name, below in secret.items()
            if name in document
        }
    canonical = rfc8785.dumps(document)
    for each in declared:
        try:
            if rfc8785.dumps(decrypted(each, key, names, delivered)) == canonical:
                return each
        except SecretUnreadable:
            continue
    return encrypted(document, key.public_key(), names)


def has_secrets(document: Json) -> bool:
    """Whether a document contains an encrypted value."""
    return any(secrets_in(document))


def _decrypted_value(text: str, key: X25519PrivateKey, names: Names) -> Json:
    from cryptography.exceptions import InvalidTag

    place, own_id = ".".join(names), key_id_of(key.public_key())
    key_id, _, ciphertext = text.removeprefix(PREFIX).partition(":")
    key_name = key_name_of(text)
    if key_name and not key_name.endswith(own_id):
        raise SecretNotDelivered(
            f"the secret {place} of domain {domain_of(key_name)} is not on this node: send it its configuration again"
        )
    if not key_name and key_id != own_id:
        raise SecretUnreadable(
            f"the secret {place} was encrypted for key {key_id[:16]}, and this node has key {own_id}: set it again"
        )
    try:
        data = base64.b64decode(ciphertext, altchars=b"-_", validate=True)
        value: Json = json.loads(
            suite().decrypt(data, key, _info(names, key_name)), parse_int=float
        )
    except (InvalidTag, ValueError) as error:
        raise SecretUnreadable(
            f"the secret {place} is damaged, or was encrypted for another field: set it again"
        ) from error
    return value


def suite() -> Any:
    """The cipher suite of HPKE."""
    # Imported here, because it takes 10 MB of memory, and the process that updates components rarely needs it.
    from cryptography.hazmat.primitives import hpke

    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def _info(names: Names, key_name: str) -> bytes:
    return b"souverix.secret.v1\0" + rfc8785.dumps(list(names)) + key_name.encode()
