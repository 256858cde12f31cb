"""The worker process that loads a PKCS#11 module and serves requests from `souverix.pkcs11.process`.

The worker logs in once and exits with its parent. It never modifies or deletes a key.
"""

import json
import os
import signal
import socket
from typing import Any

import pkcs11
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from pkcs11 import Attribute, KeyType, Mechanism, MechanismFlag, ObjectClass, TokenFlag

from souverix.pkcs11.process import WORKER_TIMEOUT_S
from souverix.pkcs11.uri import KeyUri
from souverix.trust.errors import KeyUnavailable

#: DER-encoded curve OIDs (RFC 5480, RFC 8410).
_CURVE_IDS = {
    "secp256r1": bytes.fromhex("06082a8648ce3d030107"),
    "secp384r1": bytes.fromhex("06052b81040022"),
    "ed25519": bytes.fromhex("06032b6570"),
}

_MECHANISMS = {KeyType.EC: Mechanism.ECDSA, KeyType.EC_EDWARDS: Mechanism.EDDSA, KeyType.RSA: Mechanism.SHA256_RSA_PKCS}

#: Private keys are sign-only and cannot be extracted.
_PRIVATE = {
    **dict.fromkeys((Attribute.PRIVATE, Attribute.SENSITIVE, Attribute.SIGN), True),
    **dict.fromkeys((Attribute.EXTRACTABLE, Attribute.DECRYPT, Attribute.UNWRAP), False),
}

_PIN_ERRORS = (pkcs11.PinIncorrect, pkcs11.PinInvalid, pkcs11.PinLenRange)

Attributes = dict[Attribute, Any]


def check_pin_may_be_tried(flags: TokenFlag, uri: KeyUri) -> None:
    """Raises `KeyUnavailable` if the PIN is locked, or if a PIN file would use up the last attempt.

    The last attempt is reserved for a user, because restarts and other replicas would all retry the same wrong PIN.
    """
    if flags & TokenFlag.USER_PIN_LOCKED:
        raise KeyUnavailable("the PIN is locked; ask the security officer to unlock it")
    if flags & TokenFlag.USER_PIN_FINAL_TRY and uri.pin_file:
        raise KeyUnavailable(
            f"one more wrong PIN would lock the PKCS#11 token; check {uri.pin_file}, then log in "
            "manually to reset the counter"
        )


def _log_in(uri: KeyUri, pin: str) -> Any:
    try:
        module = pkcs11.lib(uri.module)
    except pkcs11.PKCS11Error as error:
        cause = str(error) or type(error).__name__
        raise KeyUnavailable(
            f"failed to load the PKCS#11 module ({cause}); check module-path and the module's configuration"
        ) from error
    tokens = [token for token in module.get_tokens() if set(uri.token) <= _get_token_attributes(token).items()]
    if not tokens:
        raise KeyUnavailable("the PKCS#11 token is not present or is not accessible to this user")
    if len(tokens) > 1:
        raise KeyUnavailable(f"{len(tokens)} PKCS#11 tokens match: add serial to the URI")
    check_pin_may_be_tried(tokens[0].flags, uri)
    return tokens[0].open(rw=not tokens[0].flags & TokenFlag.WRITE_PROTECTED, user_pin=pin)


def _get_token_attributes(token: Any) -> dict[str, str]:
    return {
        "token": token.label,
        "manufacturer": token.manufacturer_id,
        "model": token.model,
        "serial": token.serial.decode(errors="replace"),
        "slot-id": str(token.slot.slot_id),
    }


def _find_objects(session: Any, uri: KeyUri, kind: ObjectClass) -> list[Any]:
    identifiers = {Attribute.LABEL: uri.label, Attribute.ID: uri.id}
    criteria = {name: value for name, value in identifiers.items() if value}
    return list(session.get_objects({Attribute.CLASS: kind, **criteria}))


def _find_unique_object(session: Any, uri: KeyUri, kind: ObjectClass) -> Any:
    matches, object_type = _find_objects(session, uri, kind), kind.name.lower().replace("_", " ")
    if not matches:
        raise KeyUnavailable(f"{object_type} not found in the PKCS#11 token, or the token was removed")
    if len(matches) > 1:
        raise KeyUnavailable(f"{len(matches)} {object_type}s match in the PKCS#11 token: add id to the URI")
    return matches[0]


def _sign(session: Any, uri: KeyUri, data: bytes) -> bytes:
    """Signs `data`, which is the message hash for ECDSA and the message itself otherwise."""
    key = _find_unique_object(session, uri, ObjectClass.PRIVATE_KEY)
    return bytes(key.sign(data, mechanism=_MECHANISMS[key.key_type]))


def _read_public_key(session: Any, uri: KeyUri, _data: bytes) -> bytes:
    key = _decode_public_key(_find_unique_object(session, uri, ObjectClass.PUBLIC_KEY))
    return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def _decode_public_key(key: Any) -> rsa.RSAPublicKey | ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey:
    """Decodes a public key object. EC points are read from the end, because only some modules wrap them in DER."""
    if key.key_type == KeyType.RSA:
        numbers = (key[Attribute.PUBLIC_EXPONENT], key[Attribute.MODULUS])
        return rsa.RSAPublicNumbers(*map(int.from_bytes, numbers)).public_key()
    if key.key_type == KeyType.EC_EDWARDS and len(key[Attribute.EC_POINT]) in (32, 34):
        return ed25519.Ed25519PublicKey.from_public_bytes(key[Attribute.EC_POINT][-32:])
    for curve in (ec.SECP256R1(), ec.SECP384R1()):
        if key.key_type == KeyType.EC and key[Attribute.EC_PARAMS] == _CURVE_IDS[curve.name]:
            point = key[Attribute.EC_POINT][-(1 + curve.key_size // 4) :]
            return ec.EllipticCurvePublicKey.from_encoded_point(curve, point)
    raise KeyUnavailable("unsupported key type: expected Ed25519, ECDSA P-256, ECDSA P-384 or RSA")


def _generate(session: Any, uri: KeyUri, curve: bytes) -> bytes:
    """Generates a key pair unless the private key already exists, and returns the public key."""
    if not _find_objects(session, uri, ObjectClass.PRIVATE_KEY):
        session.generate_keypair(
            KeyType.EC_EDWARDS if curve == b"ed25519" else KeyType.EC,
            id=_new_id(uri),
            label=uri.label,
            store=True,
            capabilities=MechanismFlag.SIGN | MechanismFlag.VERIFY,
            public_template={Attribute.EC_PARAMS: _CURVE_IDS[curve.decode()]},
            private_template=_PRIVATE,
        )
    return _read_public_key(session, uri, b"")


def _import(session: Any, uri: KeyUri, pem: bytes) -> bytes:
    """Imports a key pair unless a private key already exists at the URI."""
    if not _find_objects(session, uri, ObjectClass.PRIVATE_KEY):
        common_attributes, public_attributes, private_attributes = _encode_key_pair(
            serialization.load_pem_private_key(pem, None)
        )
        common_attributes |= {Attribute.TOKEN: True, Attribute.LABEL: uri.label, Attribute.ID: _new_id(uri)}
        session.create_object(
            {Attribute.CLASS: ObjectClass.PRIVATE_KEY} | common_attributes | private_attributes | _PRIVATE
        )
        public_attributes |= {Attribute.CLASS: ObjectClass.PUBLIC_KEY, Attribute.PRIVATE: False}
        session.create_object(common_attributes | public_attributes)
    return b""


def _new_id(uri: KeyUri) -> bytes:
    """Returns the ID for a new key pair. Other tools use the ID to match the public and private objects."""
    return uri.id or os.urandom(8)


def _encode_key_pair(key: Any) -> tuple[Attributes, Attributes, Attributes]:
    """Returns a key pair's shared, public and private attributes."""
    if isinstance(key, rsa.RSAPrivateKey):
        numbers = key.private_numbers()
        common_attributes = {
            Attribute.KEY_TYPE: KeyType.RSA,
            Attribute.MODULUS: _encode_unsigned(numbers.public_numbers.n),
            Attribute.PUBLIC_EXPONENT: _encode_unsigned(numbers.public_numbers.e),
        }
        private = {
            Attribute.PRIVATE_EXPONENT: numbers.d,
            Attribute.PRIME_1: numbers.p,
            Attribute.PRIME_2: numbers.q,
            Attribute.EXPONENT_1: numbers.dmp1,
            Attribute.EXPONENT_2: numbers.dmq1,
            Attribute.COEFFICIENT: numbers.iqmp,
        }
        return common_attributes, {}, {name: _encode_unsigned(number) for name, number in private.items()}
    if isinstance(key, ed25519.Ed25519PrivateKey):
        kind, curve = KeyType.EC_EDWARDS, "ed25519"
        point, value = key.public_key().public_bytes_raw(), key.private_bytes_raw()
    else:
        kind, curve = KeyType.EC, key.curve.name
        value = key.private_numbers().private_value.to_bytes(key.key_size // 8)
        point = key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint)
    return (
        {Attribute.KEY_TYPE: kind, Attribute.EC_PARAMS: _CURVE_IDS[curve]},
        {Attribute.EC_POINT: bytes((0x04, len(point))) + point},  # An OCTET STRING in DER.
        {Attribute.VALUE: value},
    )


def _encode_unsigned(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8)


_OPERATIONS = {"sign": _sign, "read": _read_public_key, "generate": _generate, "import": _import}


def _describe_error(error: Exception, uri: KeyUri, operation: str) -> str:
    if isinstance(error, _PIN_ERRORS):
        retry_note = f"; it will not be retried until {uri.pin_file} is updated"
        return f"incorrect PIN{retry_note if uri.pin_file else ''}"
    if isinstance(error, KeyUnavailable):
        return str(error)
    return f'PKCS#11 operation "{operation}" failed: {type(error).__name__} {error}'.strip()


def main() -> None:
    """Serves requests from the socket on stdin."""
    session = None
    with socket.socket(fileno=0) as channel, channel.makefile("rb") as lines:
        for request in map(json.loads, lines):
            # Terminates the worker if a call hangs, even after the parent has been killed.
            signal.alarm(2 * WORKER_TIMEOUT_S)
            uri, operation = KeyUri.parse(request["uri"]), request["do"]
            response: dict[str, object]
            try:
                session = session or _log_in(uri, request["pin"])
                result = _OPERATIONS[operation](session, uri, bytes.fromhex(request["data"]))
                response = {"result": result.hex()}
            except (pkcs11.PKCS11Error, KeyUnavailable) as error:
                problem = _describe_error(error, uri, operation)
                response = {"problem": problem, "pin_refused": isinstance(error, _PIN_ERRORS)}
            channel.sendall(json.dumps(response).encode() + b"\n")
            signal.alarm(0)
    signal.alarm(WORKER_TIMEOUT_S)


if __name__ == "__main__":
    main()
