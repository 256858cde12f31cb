"""The program that loads the module of a PKCS#11 token. `souverix.pkcs11.process` starts and asks it.

It logs in once, and ends with its parent. It never changes or deletes a key.
"""

from __future__ import annotations

import json
import os
import signal
import socket
from typing import Any

import pkcs11
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from pkcs11 import Attribute, KeyType, Mechanism, MechanismFlag, ObjectClass, TokenFlag

from souverix.pkcs11.process import HUNG_S
from souverix.pkcs11.uri import KeyUri
from souverix.trust.errors import KeyUnavailable

#: The object identifiers of curves, in DER (RFC 5480, RFC 8410).
_CURVE_IDS = {
    "secp256r1": bytes.fromhex("06082a8648ce3d030107"),
    "secp384r1": bytes.fromhex("06052b81040022"),
    "ed25519": bytes.fromhex("06032b6570"),
}

_MECHANISMS = {
    KeyType.EC: Mechanism.ECDSA,
    KeyType.EC_EDWARDS: Mechanism.EDDSA,
    KeyType.RSA: Mechanism.SHA256_RSA_PKCS,
}

#: A private key signs, does nothing else, and cannot be read.
_PRIVATE = {
    **dict.fromkeys((Attribute.PRIVATE, Attribute.SENSITIVE, Attribute.SIGN), True),
    **dict.fromkeys((Attribute.EXTRACTABLE, Attribute.DECRYPT, Attribute.UNWRAP), False),
}

_PIN_ERRORS = (pkcs11.PinIncorrect, pkcs11.PinInvalid, pkcs11.PinLenRange)

Attributes = dict[Attribute, Any]


def check_pin_may_be_tried(flags: TokenFlag, uri: KeyUri) -> None:
    """Leaves the last attempt to a person: restarts and other replicas try the same file. Raises `KeyUnavailable`."""
    if flags & TokenFlag.USER_PIN_LOCKED:
        raise KeyUnavailable("the PIN is locked: have the security officer unlock it")
    if flags & TokenFlag.USER_PIN_FINAL_TRY and uri.pin_file:
        raise KeyUnavailable(
            f"one more wrong PIN would lock the PKCS#11 token: check {uri.pin_file}, and log in once by hand"
        )


def _log_in(uri: KeyUri, pin: str) -> Any:
    try:
        module = pkcs11.lib(uri.module)
    except pkcs11.PKCS11Error as error:
        why = str(error) or type(error).__name__
        raise KeyUnavailable(
            f"the module does not start ({why}): check module-path, and the module's own settings"
        ) from error
    tokens = [each for each in module.get_tokens() if set(uri.token) <= _names_of(each).items()]
    if not tokens:
        raise KeyUnavailable("the PKCS#11 token is not present, or this user may not use it")
    if len(tokens) > 1:
        raise KeyUnavailable(f"{len(tokens)} PKCS#11 tokens match: add serial to the URI")
    check_pin_may_be_tried(tokens[0].flags, uri)
    return tokens[0].open(rw=not tokens[0].flags & TokenFlag.WRITE_PROTECTED, user_pin=pin)


def _names_of(token: Any) -> dict[str, str]:
    return {
        "token": token.label,
        "manufacturer": token.manufacturer_id,
        "model": token.model,
        "serial": token.serial.decode(errors="replace"),
        "slot-id": str(token.slot.slot_id),
    }


def _objects(session: Any, uri: KeyUri, kind: ObjectClass) -> list[Any]:
    names = {Attribute.LABEL: uri.label, Attribute.ID: uri.id}
    given = {name: value for name, value in names.items() if value}
    return list(session.get_objects({Attribute.CLASS: kind, **given}))


def _object(session: Any, uri: KeyUri, kind: ObjectClass) -> Any:
    found, what = _objects(session, uri, kind), kind.name.lower().replace("_", " ")
    if not found:
        raise KeyUnavailable(f"the PKCS#11 token has no such {what}, or was removed")
    if len(found) > 1:
        raise KeyUnavailable(f"the PKCS#11 token has {len(found)} such {what}s: add id to the URI")
    return found[0]


def _sign(session: Any, uri: KeyUri, data: bytes) -> bytes:
    """`data` is the message, or for ECDSA its hash."""
    key = _object(session, uri, ObjectClass.PRIVATE_KEY)
    return bytes(key.sign(data, mechanism=_MECHANISMS[key.key_type]))


def _public_key(session: Any, uri: KeyUri, _data: bytes) -> bytes:
    key = _decoded(_object(session, uri, ObjectClass.PUBLIC_KEY))
    return key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def _decoded(key: Any) -> rsa.RSAPublicKey | ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey:
    """Takes a point from the end of its attribute: some modules wrap it in DER, and others do not."""
    if key.key_type == KeyType.RSA:
        numbers = (key[Attribute.PUBLIC_EXPONENT], key[Attribute.MODULUS])
        return rsa.RSAPublicNumbers(*map(int.from_bytes, numbers)).public_key()
    if key.key_type == KeyType.EC_EDWARDS and len(key[Attribute.EC_POINT]) in (32, 34):
        return ed25519.Ed25519PublicKey.from_public_bytes(key[Attribute.EC_POINT][-32:])
    for curve in (ec.SECP256R1(), ec.SECP384R1()):
        if key.key_type == KeyType.EC and key[Attribute.EC_PARAMS] == _CURVE_IDS[curve.name]:
            point = key[Attribute.EC_POINT][-(1 + curve.key_size // 4) :]
            return ec.EllipticCurvePublicKey.from_encoded_point(curve, point)
    raise KeyUnavailable("the key is none of Ed25519, ECDSA P-256 or P-384, and RSA")


def _generate(session: Any, uri: KeyUri, curve: bytes) -> bytes:
    """Makes a key, unless there is one. Returns its public key."""
    if not _objects(session, uri, ObjectClass.PRIVATE_KEY):
        session.generate_keypair(
            KeyType.EC_EDWARDS if curve == b"ed25519" else KeyType.EC,
            id=_new_id(uri),
            label=uri.label,
            store=True,
            capabilities=MechanismFlag.SIGN | MechanismFlag.VERIFY,
            public_template={Attribute.EC_PARAMS: _CURVE_IDS[curve.decode()]},
            private_template=_PRIVATE,
        )
    return _public_key(session, uri, b"")


def _import(session: Any, uri: KeyUri, pem: bytes) -> bytes:
    """Stores a private key and its public key, unless there is a private key."""
    if not _objects(session, uri, ObjectClass.PRIVATE_KEY):
        both, public, private = _encoded(serialization.load_pem_private_key(pem, None))
        both |= {Attribute.TOKEN: True, Attribute.LABEL: uri.label, Attribute.ID: _new_id(uri)}
        session.create_object(
            {Attribute.CLASS: ObjectClass.PRIVATE_KEY} | both | private | _PRIVATE
        )
        public |= {Attribute.CLASS: ObjectClass.PUBLIC_KEY, Attribute.PRIVATE: False}
        session.create_object(both | public)
    return b""


def _new_id(uri: KeyUri) -> bytes:
    """Other tools find the two halves of a key by their id."""
    return uri.id or os.urandom(8)


def _encoded(key: Any) -> tuple[Attributes, Attributes, Attributes]:
    """Returns the attributes of both halves of a key, of the public one, and of the private one."""
    if isinstance(key, rsa.RSAPrivateKey):
        numbers = key.private_numbers()
        both = {
            Attribute.KEY_TYPE: KeyType.RSA,
            Attribute.MODULUS: _unsigned(numbers.public_numbers.n),
            Attribute.PUBLIC_EXPONENT: _unsigned(numbers.public_numbers.e),
        }
        private = {
            Attribute.PRIVATE_EXPONENT: numbers.d,
            Attribute.PRIME_1: numbers.p,
            Attribute.PRIME_2: numbers.q,
            Attribute.EXPONENT_1: numbers.dmp1,
            Attribute.EXPONENT_2: numbers.dmq1,
            Attribute.COEFFICIENT: numbers.iqmp,
        }
        return both, {}, {name: _unsigned(number) for name, number in private.items()}
    if isinstance(key, ed25519.Ed25519PrivateKey):
        kind, curve = KeyType.EC_EDWARDS, "ed25519"
        point, value = key.public_key().public_bytes_raw(), key.private_bytes_raw()
    else:
        kind, curve = KeyType.EC, key.curve.name
        value = key.private_numbers().private_value.to_bytes(key.key_size // 8)
        point = key.public_key().public_bytes(
            serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint
        )
    return (
        {Attribute.KEY_TYPE: kind, Attribute.EC_PARAMS: _CURVE_IDS[curve]},
        {Attribute.EC_POINT: bytes((0x04, len(point))) + point},  # An OCTET STRING in DER.
        {Attribute.VALUE: value},
    )


def _unsigned(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8)


_OPERATIONS = {"sign": _sign, "read": _public_key, "generate": _generate, "import": _import}


def _problem(error: Exception, uri: KeyUri, operation: str) -> str:
    if isinstance(error, _PIN_ERRORS):
        again = f", and is not tried again until {uri.pin_file} is written anew"
        return f"the PIN is wrong{again if uri.pin_file else ''}"
    if isinstance(error, KeyUnavailable):
        return str(error)
    return f'the PKCS#11 token has failed at "{operation}": {type(error).__name__} {error}'.strip()


def main() -> None:
    """Answers the requests on standard input."""
    session = None
    with socket.socket(fileno=0) as channel, channel.makefile("rb") as lines:
        for request in map(json.loads, lines):
            # Ends a call that hangs, even if the parent was killed.
            signal.alarm(2 * HUNG_S)
            uri, operation = KeyUri.parse(request["uri"]), request["do"]
            answer: dict[str, object]
            try:
                session = session or _log_in(uri, request["pin"])
                result = _OPERATIONS[operation](session, uri, bytes.fromhex(request["data"]))
                answer = {"result": result.hex()}
            except (pkcs11.PKCS11Error, KeyUnavailable) as error:
                problem = _problem(error, uri, operation)
                answer = {"problem": problem, "pin_refused": isinstance(error, _PIN_ERRORS)}
            channel.sendall(json.dumps(answer).encode() + b"\n")
            signal.alarm(0)
    signal.alarm(HUNG_S)


if __name__ == "__main__":
    main()
