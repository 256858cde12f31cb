"""Secret configuration values, which are encrypted by the client and decrypted by the node's agent.

An encrypted value is the JSON string "souverix-secret:KEY_ID:CIPHERTEXT", with the ciphertext in base64url. Encryption
uses HPKE (RFC 9180) with X25519 (or P-256 for a TPM key), HKDF-SHA256 and AES-256-GCM. The field path is bound to the
ciphertext, so an intermediary cannot move a secret to a field that an application might display.

A domain secret has the domain key's name, "DOMAIN/SALT/ID", instead of KEY_ID. The node receives the value unchanged,
along with a copy that its controller has re-encrypted for the node's key.
"""

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import rfc8785

# Imported lazily because it uses 10 MB of memory, and the updater service rarely needs it.
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives import hpke
lazy from cryptography.hazmat.primitives.asymmetric import ec, x25519
lazy from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
lazy from souverix.trust.documents import Json

type PublicKey = X25519PublicKey | ec.EllipticCurvePublicKey
type PrivateKey = X25519PrivateKey | ec.EllipticCurvePrivateKey
#: A single key, or the current key followed by previous keys.
type Keys = PrivateKey | tuple[PrivateKey, ...]


#: Public key sizes: raw X25519, and an uncompressed P-256 point.
X25519_BYTES: Final = 32
P256_BYTES: Final = 65

PREFIX: Final = "souverix-secret:"

#: Starts the placeholder that replaces an encrypted value in watch responses. The secret's ID follows.
REDACTED_PREFIX: Final = f"{PREFIX}redacted:"

_CIPHERTEXT: Final = re.compile(rf"(?!{REDACTED_PREFIX}){PREFIX}[\w./-]+:[\w=-]+", re.ASCII)
_KEY_NAME: Final = re.compile(rf"{PREFIX}([\w.-]{{1,63}}/[0-9a-f]{{16}}/[0-9a-f]{{16}}):", re.ASCII)

#: Plaintext is padded with spaces to a multiple of this size, to hide the length of a password.
BLOCK_BYTES: Final = 64

#: The field names from the document root to a value, excluding list indexes.
SecretPath = tuple[str, ...]

#: A tree of the fields that may contain secrets. An empty subtree means that the entire value is secret.
SecretFields = dict[str, "SecretFields"]


def decode_public_key(data: bytes) -> PublicKey:
    """Parses a node's raw public key, inferring the key type from its length. Raises ValueError."""
    if len(data) == P256_BYTES:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), data)
    return x25519.X25519PublicKey.from_public_bytes(data)


def encode_public_key(key: PublicKey) -> bytes:
    """Encodes a public key in the raw format that nodes publish."""
    if hasattr(key, "public_bytes_raw"):
        return bytes(key.public_bytes_raw())
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


def encryption_key_id(key: PublicKey) -> str:
    """Returns a key's ID, which is the first 16 hex digits of its SHA-256."""
    return hashlib.sha256(encode_public_key(key)).hexdigest()[:16]


def compute_secret_id(text: str) -> str:
    """Returns an encrypted value's ID, which is the first 32 hex digits of its SHA-256."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def redact_ciphertexts(text: str) -> str:
    """Replaces each encrypted value in `text` with a placeholder that contains the value's ID."""
    return _CIPHERTEXT.sub(lambda match: REDACTED_PREFIX + compute_secret_id(match[0]), text)


def parse_key_name(text: str) -> str:
    """Returns the name of the domain key that encrypts a value, or an empty string if it is not a domain secret."""
    match = _KEY_NAME.match(text)
    return match[1] if match else ""


def find_key_names(data: bytes) -> set[str]:
    """Returns the key names of the domain secrets in a serialized message, which is cheaper than parsing it."""
    return set(_KEY_NAME.findall(data.decode("latin-1")))


def parse_key_domain(key_name: str) -> str:
    """Returns the domain ID in a domain key name."""
    return key_name.partition("/")[0]


def iter_secrets(document: Json, path: SecretPath = ()) -> Iterator[tuple[SecretPath, str]]:
    """Yields (field path, ciphertext) for each encrypted value in a document."""
    if isinstance(document, dict):
        for name, child in sorted(document.items()):
            yield from iter_secrets(child, (*path, name))
    elif isinstance(document, list):
        for item in document:
            yield from iter_secrets(item, path)
    elif isinstance(document, str) and document.startswith(PREFIX):
        yield path, document


def encrypt_secret(value: Json, key: PublicKey, path: SecretPath, key_name: str = "") -> str:
    """Encrypts a configuration value. The result differs on every call. Raises ValueError.

    Args:
        value: The plaintext JSON value.
        key: The public key of the recipient node or domain.
        path: The value's field path. Decryption succeeds only with the same path.
        key_name: The domain key's name, or empty for a node key.
    """
    plaintext = rfc8785.dumps(value)
    plaintext += b" " * (-len(plaintext) % BLOCK_BYTES)
    ciphertext = hpke_suite(key).encrypt(plaintext, key, _hpke_info(path, key_name))
    return f"{PREFIX}{key_name or encryption_key_id(key)}:{base64.urlsafe_b64encode(ciphertext).decode()}"


def decrypt_secrets(
    document: Json, key: Keys, path: SecretPath = (), delivered_secrets: Mapping[str, str] | None = None
) -> Json:
    """Returns a copy of a document with all secret values decrypted. Raises SecretUnreadable.

    Args:
        document: The JSON document or value.
        key: The private key or keys to decrypt with.
        path: The field path of `document`, if it is nested.
        delivered_secrets: Domain secrets that were re-encrypted for `key`, by secret ID.
    """
    if isinstance(document, dict):
        return {name: decrypt_secrets(child, key, (*path, name), delivered_secrets) for name, child in document.items()}
    if isinstance(document, list):
        return [decrypt_secrets(item, key, path, delivered_secrets) for item in document]
    if isinstance(document, str) and document.startswith(PREFIX):
        return _decrypt_value((delivered_secrets or {}).get(compute_secret_id(document), document), key, path)
    return document


def fields_with_secrets(document: Json) -> SecretFields | None:
    """Returns the tree of fields that contain encrypted values, or None if there are none."""
    if isinstance(document, dict):
        subtrees = {name: fields_with_secrets(child) for name, child in document.items()}
        return {name: subtree for name, subtree in subtrees.items() if subtree is not None} or None
    return {} if has_secrets(document) else None


def merge_secret_fields(fields: SecretFields, other: SecretFields) -> SecretFields:
    """Merges two trees of secret fields."""
    return fields | {name: merge_secret_fields(fields.get(name, {}), subtree) for name, subtree in other.items()}


def conceal_secrets(
    document: Json,
    secret_fields: SecretFields,
    declared_values: Sequence[Json],
    key: Keys,
    path: SecretPath = (),
    delivered_secrets: Mapping[str, str] | None = None,
) -> Json:
    """Replaces the plaintext secrets in a document with ciphertext, so that the document can leave the node.

    A value that matches a declared value is replaced with its declared form. Any other value in a secret field is
    freshly encrypted, because it may be a password that was changed manually.

    Args:
        document: The actual configuration, in plaintext.
        secret_fields: The fields that may contain secrets.
        declared_values: The desired configurations that `document` may derive from, with their secrets encrypted.
        key: The node's private key or keys.
        path: The field path of `document`, if it is nested.
        delivered_secrets: Domain secrets that were re-encrypted for `key`, by secret ID.
    """
    if isinstance(document, dict) and secret_fields:
        declared_objects: list[dict[str, Json]] = [
            candidate for candidate in declared_values if isinstance(candidate, dict)
        ]
        return document | {
            name: conceal_secrets(
                document[name],
                subtree,
                [level[name] for level in declared_objects if name in level],
                key,
                (*path, name),
                delivered_secrets,
            )
            for name, subtree in secret_fields.items()
            if name in document
        }
    canonical_json = rfc8785.dumps(document)
    for candidate in declared_values:
        try:
            if rfc8785.dumps(decrypt_secrets(candidate, key, path, delivered_secrets)) == canonical_json:
                return candidate
        except SecretUnreadable:
            continue
    return encrypt_secret(document, _select_key("", key).public_key(), path)


def has_secrets(document: Json) -> bool:
    """Returns whether a document contains an encrypted value."""
    return any(iter_secrets(document))


def _select_key(text: str, keys: Keys) -> PrivateKey:
    """Returns the key whose ID matches an encrypted value, or the current key if none matches."""
    if not isinstance(keys, tuple):
        return keys
    matches = (key for key in keys if text.startswith(PREFIX + encryption_key_id(key.public_key())))
    return next(matches, keys[0])


def _decrypt_value(text: str, keys: Keys, path: SecretPath) -> Json:
    key = _select_key(text, keys)
    field_path, own_id = ".".join(path), encryption_key_id(key.public_key())
    key_id, _, ciphertext = text.removeprefix(PREFIX).partition(":")
    key_name = parse_key_name(text)
    if key_name and not key_name.endswith(own_id):
        raise SecretNotDelivered(
            f"secret {field_path} from domain {parse_key_domain(key_name)} has not been delivered to this node; "
            "resend the node's configuration"
        )
    if not key_name and key_id != own_id:
        raise SecretUnreadable(
            f"secret {field_path} was encrypted for key {key_id[:16]}, but this node has key {own_id}; set it again"
        )
    try:
        data = base64.b64decode(ciphertext, altchars=b"-_", ignorechars=b"")
        value: Json = json.loads(
            hpke_suite(key.public_key()).decrypt(data, key, _hpke_info(path, key_name)), parse_int=float
        )
    except (InvalidTag, ValueError) as error:
        raise SecretUnreadable(
            f"secret {field_path} is corrupt or was encrypted for another field; set it again"
        ) from error
    return value


def hpke_suite(key: PublicKey | None = None) -> Any:
    """Returns the HPKE cipher suite for a key, defaulting to X25519."""
    kem = hpke.KEM.P256 if hasattr(key, "curve") else hpke.KEM.X25519
    return hpke.Suite(kem, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def _hpke_info(path: SecretPath, key_name: str) -> bytes:
    return b"souverix.secret.v1\0" + rfc8785.dumps(list(path)) + key_name.encode()
