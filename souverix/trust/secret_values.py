"""Secret values in configurations. They are encrypted where they are written, and only the node's agent decrypts them.

In a JSON document, an encrypted value is a text: "souverix-secret:", the id of the node's key, ":" and the ciphertext
in base64url. It is encrypted by HPKE (RFC 9180): X25519, or P-256 for a key in a TPM, HKDF-SHA256, AES-256-GCM. Nobody
in between can move it to another field, where a program might show it, because it can only be decrypted under its own
field names.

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
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

    from souverix.trust.documents import Json

    PublicKey = X25519PublicKey | ec.EllipticCurvePublicKey
    PrivateKey = X25519PrivateKey | ec.EllipticCurvePrivateKey
    #: One key, or the present one and then earlier ones.
    Keys = PrivateKey | tuple[PrivateKey, ...]

#: Lengths of public keys: X25519, and an uncompressed point of P-256.
X25519_BYTES: Final = 32
P256_BYTES: Final = 65

PREFIX: Final = "souverix-secret:"

_KEY_NAME: Final = re.compile(rf"{PREFIX}([\w.-]{{1,63}}/[0-9a-f]{{16}}/[0-9a-f]{{16}}):", re.ASCII)

#: Values are filled up with blanks to a multiple of this, so that the ciphertext does not show how long a password is.
BLOCK_BYTES: Final = 64

#: Names of the fields from the document's root to a value. Places in lists do not count.
Names = tuple[str, ...]

#: Fields that can contain secrets, by name, each with those below it. Without any below, the whole value is secret.
Fields = dict[str, "Fields"]


def public_key_in(data: bytes) -> PublicKey:
    """Reads a public key as nodes present it. Its length tells its kind. Raises ValueError."""
    from cryptography.hazmat.primitives.asymmetric import ec, x25519

    if len(data) == P256_BYTES:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), data)
    return x25519.X25519PublicKey.from_public_bytes(data)


def bytes_of(key: PublicKey) -> bytes:
    """A public key as nodes present it."""
    if hasattr(key, "public_bytes_raw"):
        return bytes(key.public_bytes_raw())
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


def key_id_of(key: PublicKey) -> str:
    """The id of a key: the first 16 hexadecimal digits of its SHA-256."""
    return hashlib.sha256(bytes_of(key)).hexdigest()[:16]


def id_of(text: str) -> str:
    """The id of an encrypted value: the first 32 hexadecimal digits of the SHA-256 of its text."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def key_name_of(text: str) -> str:
    """The name of the domain's key for which a value is encrypted; empty if it is no domain's secret."""
    found = _KEY_NAME.match(text)
    return found[1] if found else ""


def key_names_in(data: bytes) -> set[str]:
    """Returns the key names of the domain secrets in a serialized message, which is cheaper than parsing it."""
    return set(_KEY_NAME.findall(data.decode("latin-1")))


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


def encrypted(value: Json, key: PublicKey, names: Names, key_name: str = "") -> str:
    """Encrypts the value of the field with these names. Each call returns another text. Raises ValueError.

    `key_name` is given for the key of a domain.
    """
    plain = rfc8785.dumps(value)
    plain += b" " * (-len(plain) % BLOCK_BYTES)
    ciphertext = suite(key).encrypt(plain, key, _info(names, key_name))
    return f"{PREFIX}{key_name or key_id_of(key)}:{base64.urlsafe_b64encode(ciphertext).decode()}"


def decrypted(
    document: Json,
    key: Keys,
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
    key: Keys,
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
    return encrypted(document, _key_for("", key).public_key(), names)


def has_secrets(document: Json) -> bool:
    """Whether a document contains an encrypted value."""
    return any(secrets_in(document))


def _key_for(text: str, keys: Keys) -> PrivateKey:
    """The key that a text names, or else the present one."""
    if not isinstance(keys, tuple):
        return keys
    named = (each for each in keys if text.startswith(PREFIX + key_id_of(each.public_key())))
    return next(named, keys[0])


def _decrypted_value(text: str, keys: Keys, names: Names) -> Json:
    from cryptography.exceptions import InvalidTag

    key = _key_for(text, keys)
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
            suite(key.public_key()).decrypt(data, key, _info(names, key_name)), parse_int=float
        )
    except (InvalidTag, ValueError) as error:
        raise SecretUnreadable(
            f"the secret {place} is damaged, or was encrypted for another field: set it again"
        ) from error
    return value


def suite(key: PublicKey | None = None) -> Any:
    """The cipher suite of HPKE for a key; without one, for X25519."""
    # Imported here, because it takes 10 MB of memory, and the process that updates components rarely needs it.
    from cryptography.hazmat.primitives import hpke

    kem = hpke.KEM.P256 if hasattr(key, "curve") else hpke.KEM.X25519
    return hpke.Suite(kem, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def _info(names: Names, key_name: str) -> bytes:
    return b"souverix.secret.v1\0" + rfc8785.dumps(list(names)) + key_name.encode()
