"""Gives a certificate one canonical encoding, so that its holder cannot evade a revocation by fingerprint.

A fingerprint covers the signature, and ECDSA signatures are malleable: if (r, s) is valid, so is (r, n - s). Anyone can
therefore give a certificate a second fingerprint without the CA's key. The canonical encoding has the lower s.
"""

from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.x509.oid import SignatureAlgorithmOID

#: The order n of the P-256 group (NIST SP 800-186, section 3.2.1.3).
P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551

_ECDSA_WITH_SHA256_DER: Final = bytes.fromhex("300a06082a8648ce3d040302")
_BIT_STRING: Final = 0x03
_SEQUENCE: Final = 0x30


def canonicalize(certificate: x509.Certificate) -> x509.Certificate:
    """Returns a certificate's canonical encoding. Certificates with other signature types are returned unchanged."""
    if certificate.signature_algorithm_oid != SignatureAlgorithmOID.ECDSA_WITH_SHA256:
        return certificate
    try:
        r, s = decode_dss_signature(certificate.signature)
    except ValueError:
        return certificate
    return with_signature(certificate, r, min(s, P256_ORDER - s)) if s < P256_ORDER else certificate


def with_signature(certificate: x509.Certificate, r: int, s: int) -> x509.Certificate:
    """Returns a certificate with the same content and the ECDSA signature (`r`, `s`)."""
    signature = _encode_der(_BIT_STRING, b"\0" + encode_dss_signature(r, s))
    fields = certificate.tbs_certificate_bytes + _ECDSA_WITH_SHA256_DER + signature
    return x509.load_der_x509_certificate(_encode_der(_SEQUENCE, fields))


def _encode_der(tag: int, value: bytes) -> bytes:
    size = len(value)
    if size < 0x80:
        return bytes([tag, size]) + value
    length = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + value
