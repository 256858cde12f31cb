"""Encodes certificates byte by byte, to reproduce the irregular encodings that TPM manufacturers use."""

import ssl
from collections.abc import Sequence
from typing import Any

from asn1crypto import core, parser
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

TRUE, FALSE, NULL = b"\1\1\xff", b"\1\1\0", b"\5\0"
UTF8_STRING, PRINTABLE_STRING = 0x0C, 0x13


def encode(tag: int, *parts: bytes) -> bytes:
    return bytes(parser.emit(tag >> 6, tag >> 5 & 1, tag & 0x1F, b"".join(parts)))


def sequence(*parts: bytes) -> bytes:
    return encode(0x30, *parts)


def oid(dotted: str) -> bytes:
    return bytes(core.ObjectIdentifier(dotted).dump())


def extension(dotted: str, value: bytes, critical: bytes = TRUE) -> bytes:
    return sequence(oid(dotted), critical, encode(4, value))


def basic_constraints(*fields: bytes) -> bytes:
    return extension("2.5.29.19", sequence(*fields))


def key_usage(bit: int) -> bytes:
    return extension("2.5.29.15", encode(3, bytes([7 - bit, 0x80 >> bit])))


def extended_usage(dotted: str, critical: bytes = b"") -> bytes:
    return extension("2.5.29.37", sequence(oid(dotted)), critical)


def padding_extension(size_bytes: int) -> bytes:
    return extension("2.999.1", bytes(size_bytes), critical=b"")


def common_name(text: str, string_type: int = PRINTABLE_STRING) -> bytes:
    return sequence(encode(0x31, sequence(oid("2.5.4.3"), encode(string_type, text.encode()))))


def unsorted_name(text: str) -> bytes:
    """Returns a name that is a single set, with the longer attribute first. DER requires the opposite order."""
    name = sequence(oid("2.5.4.3"), encode(PRINTABLE_STRING, text.encode()))
    country = sequence(oid("2.5.4.6"), encode(PRINTABLE_STRING, b"ZZ"))
    return sequence(encode(0x31, name, country))


SIGNING, KEY_AGREEMENT, CERTIFICATE_SIGNING = key_usage(0), key_usage(4), key_usage(5)
ENDORSEMENT = extended_usage("2.23.133.8.1")
CA = (basic_constraints(TRUE), CERTIFICATE_SIGNING)
EK = (basic_constraints(), KEY_AGREEMENT, ENDORSEMENT)


class CertifiedKey:
    """A key and its certificate, which is self-signed if there is no issuer."""

    def __init__(
        self,
        name: str | bytes,
        issuer: CertifiedKey | None = None,
        extensions: Sequence[bytes] = CA,
        *,
        issuer_name: bytes = b"",
        years: tuple[int, int] = (2020, 2999),
        algorithm_parameters: bytes = b"",
        uses_sha1: bool = False,
        key: ec.EllipticCurvePrivateKey | None = None,
        public_key: Any = None,
    ) -> None:
        self.key: ec.EllipticCurvePrivateKey = key or ec.generate_private_key(ec.SECP256R1())
        self.name: bytes = common_name(name) if isinstance(name, str) else name
        self.public_key = public_key or self.key.public_key()
        issuer = issuer or self
        algorithm_id = "1.2.840.10045.4.1" if uses_sha1 else "1.2.840.10045.4.3.2"
        algorithm = sequence(oid(algorithm_id), algorithm_parameters)
        self.signed_data = sequence(
            encode(0xA0, encode(2, b"\2")),
            encode(2, b"\1"),
            algorithm,
            issuer_name or issuer.name,
            sequence(*(encode(0x18, b"%04d0101000000Z" % year) for year in years)),
            self.name,
            self.public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
            encode(0xA3, sequence(*extensions)),
        )
        signature = issuer.key.sign(self.signed_data, ec.ECDSA(hashes.SHA1() if uses_sha1 else hashes.SHA256()))
        self.der = sequence(self.signed_data, algorithm, encode(3, b"\0", signature))
        self.pem = ssl.DER_cert_to_PEM_cert(self.der)
