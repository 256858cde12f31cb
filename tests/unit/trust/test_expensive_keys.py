"""Keys with an unexpected algorithm are rejected before they are loaded.

Loading an untrusted key with cryptography 50.0.2 can take seconds. These tests use a harmless key that cannot be
loaded, so an attempt to load it would give a different error.
"""

from types import SimpleNamespace

import pytest

from souverix.pkix.certificates import CertificateError
from souverix.tpm.certificates import parse_certificate
from souverix.trust.ca import verify_csr
from souverix.trust.certificates import parse_der, parse_pem
from souverix.trust.errors import CertificateRejected
from tests.unit.tpm.certificate_shapes import CertifiedKey, encode, oid, sequence


@pytest.fixture
def key_der() -> bytes:
    return sequence(sequence(oid("1.2.3.4")), encode(3, b"\0"))


@pytest.fixture
def certificate(key_der: bytes) -> CertifiedKey:
    return CertifiedKey("client", public_key=SimpleNamespace(public_bytes=lambda *_: key_der))


def test_tpm_certificate(certificate: CertifiedKey) -> None:
    with pytest.raises(CertificateError, match="unsupported key type"):
        parse_certificate(certificate.der)


def test_client_certificate(certificate: CertifiedKey) -> None:
    with pytest.raises(CertificateRejected, match=r"unsupported key type: 1\.2\.3\.4"):
        parse_der(certificate.der)
    with pytest.raises(CertificateRejected, match=r"unsupported key type: 1\.2\.3\.4"):
        parse_pem(certificate.pem.encode())


def test_certificate_request(key_der: bytes) -> None:
    body = sequence(encode(2, b"\0"), sequence(), key_der, encode(0xA0))
    with pytest.raises(CertificateRejected, match=r"unsupported key type: 1\.2\.3\.4"):
        verify_csr(sequence(body, sequence(oid("1.2.840.10045.4.3.2")), encode(3, b"\0")))
