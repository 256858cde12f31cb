"""Creates STIR certificates, keys and revocation lists for the interconnect example."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

#: OpenSSL prints the accented letter as an escape sequence.
CA_NAME = "Autorité SHAKEN"
LEAF_SERIAL, CA_SERIAL = 0xF001, 2
TN_AUTH_LIST = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.26")


@dataclass(frozen=True)
class Credentials:
    """A certificate, its CA and its key. The defaults are usable. Validity periods are in days from now."""

    days: tuple[int, int] = (0, 7)
    ca_days: tuple[int, int] = (-999, 3000)
    curve: type[ec.EllipticCurve] = ec.SECP256R1
    is_ca: bool = False
    permits_signing: bool = True
    tn_auth_list: bytes = b"\x30\x08\xa0\x06\x16\x04123X"
    includes_ca: bool = True
    ca_matches: bool = True
    key_matches: bool = True
    passphrase: bytes = b""

    def install(self, directory: Path) -> None:
        """Writes stir.pem, stir.key and ca.pem."""
        key, ca_key, other_key = (ec.generate_private_key(self.curve()) for _ in range(3))
        ca = _start_certificate(CA_NAME, CA_SERIAL, ca_key, self.ca_days, is_ca=True)
        leaf = _start_certificate("SHAKEN 123X", LEAF_SERIAL, key, self.days, is_ca=self.is_ca)
        usage = x509.KeyUsage(self.permits_signing, not self.permits_signing, *[False] * 7)
        leaf = leaf.add_extension(usage, critical=True)
        if self.tn_auth_list:
            extension = x509.UnrecognizedExtension(TN_AUTH_LIST, self.tn_auth_list)
            leaf = leaf.add_extension(extension, critical=False)
        issuer_key = ca_key if self.ca_matches else other_key
        leaf_pem = leaf.sign(issuer_key, SHA256()).public_bytes(Encoding.PEM)
        ca_pem = ca.sign(ca_key, SHA256()).public_bytes(Encoding.PEM)
        encryption = BestAvailableEncryption(self.passphrase) if self.passphrase else NoEncryption()
        installed_key = key if self.key_matches else other_key
        key_pem = installed_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)
        directory.joinpath("ca.pem").write_bytes(ca_pem)
        directory.joinpath("stir.pem").write_bytes(leaf_pem + (ca_pem if self.includes_ca else b""))
        directory.joinpath("stir.key").write_bytes(key_pem)


def create_crl(entries: dict[int, str | None], days_left: int, signer: str = "STI-PA CRL") -> bytes:
    """Returns a DER-encoded CRL. `entries` maps each revoked serial number to the issuer that its entry names."""
    issued = _in_days(-2)
    crl = x509.CertificateRevocationListBuilder(_name(signer), issued, _in_days(days_left))
    for serial, issuer in entries.items():
        entry = x509.RevokedCertificateBuilder(serial, issued)
        if issuer:
            extension = x509.CertificateIssuer([x509.DirectoryName(_name(issuer))])
            entry = entry.add_extension(extension, critical=True)
        crl = crl.add_revoked_certificate(entry.build())
    return crl.sign(ec.generate_private_key(ec.SECP256R1()), SHA256()).public_bytes(Encoding.DER)


def _start_certificate(
    name: str, serial: int, key: ec.EllipticCurvePrivateKey, days: tuple[int, int], *, is_ca: bool
) -> x509.CertificateBuilder:
    start, end = map(_in_days, days)
    builder = x509.CertificateBuilder(_name(CA_NAME), _name(name), key.public_key(), serial, start, end)
    return builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)


def _name(common_name: str) -> x509.Name:
    return x509.Name.from_rfc4514_string(rf"CN={common_name},O=Example\, Inc.,C=US")


def _in_days(days: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)
