"""The chain from an endorsement key certificate to a manufacturer's root CA."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.tpm.endorsement import ENDORSEMENT_USAGE, ManufacturerCas
from souverix.trust.keys import TlsKey, new_tls_key

NOW = datetime(2030, 1, 1, tzinfo=UTC)


class Certified:
    """A key with its certificate. Authorities have the usage of endorsement keys too, which the web's rules refuse."""

    def __init__(
        self,
        name: str,
        by: Certified | None,
        until: int = 2050,
        usage: x509.ObjectIdentifier = ENDORSEMENT_USAGE,
    ) -> None:
        self.key: TlsKey = new_tls_key()
        self.name: x509.Name = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer, self.public = by or self, self.key.public_key()
        certificate = (
            x509.CertificateBuilder(issuer.name, self.name, self.public, 1)
            .not_valid_before(NOW.replace(year=2020))
            .not_valid_after(NOW.replace(year=until))
            .add_extension(x509.BasicConstraints(name != "tpm", None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
            .sign(issuer.key, hashes.SHA256())
        )
        self.der = certificate.public_bytes(Encoding.DER)
        self.pem = certificate.public_bytes(Encoding.PEM).decode()


ROOT = Certified("root", None)
FACTORY = Certified("factory", ROOT, until=2040)
TPM = Certified("tpm", FACTORY)


def test_certificate_must_match_the_key_and_chain_to_the_manufacturer_root() -> None:
    manufacturer = ManufacturerCas(FACTORY.pem + Certified("second", None).pem + ROOT.pem)
    assert (
        manufacturer.roots[manufacturer.find_root(TPM.der + b"\xff\xff", TPM.public, NOW) or ""]
        == "CN=root"
    )
    assert manufacturer.find_root(TPM.der, ROOT.public, NOW) is None
    assert manufacturer.find_root(TPM.der, TPM.public, NOW.replace(year=2041)) is None
    assert manufacturer.find_root(b"", TPM.public, NOW) is None
    assert ManufacturerCas(ROOT.pem).find_root(TPM.der, TPM.public, NOW) is None
    forged = Certified("tpm", Certified("factory", None))
    for other in (
        forged,
        Certified("tpm", FACTORY, usage=x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH),
    ):
        assert manufacturer.find_root(other.der, other.public, NOW) is None


def test_manufacturer_bundle_must_contain_only_cas_with_their_roots() -> None:
    for pem, problem in (
        ("", "valid PEM certificates"),
        (FACTORY.pem, "not a chain to its root"),
        (ROOT.pem + FACTORY.pem + TPM.pem, "not a CA certificate"),
    ):
        with pytest.raises(ValueError, match=problem):
            ManufacturerCas(pem)
