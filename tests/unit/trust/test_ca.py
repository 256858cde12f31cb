"""Contents and constraints of certificates issued by Souverix CAs."""

from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from souverix.trust.ca import (
    BACKDATE_MARGIN,
    MAX_REQUEST_BYTES,
    IssuingCa,
    ServerNames,
    compute_renewal_time,
    describe,
    new_csr,
    verify_csr,
)
from souverix.trust.certificates import get_dns_names
from souverix.trust.errors import CertificateRejected, NameInvalid, Reason
from souverix.trust.identity import Kind
from souverix.trust.keys import SigningKey, new_tls_key
from tests.support.builders.certificates import TRUST_DOMAIN, CertificateTree


def issue_certificate(authority: IssuingCa, tree: CertificateTree, kind: Kind, name: str) -> x509.Certificate:
    return authority.issue(new_tls_key().public_key(), kind, name, tree.made_at)


def test_controller_certificate_has_the_domain_name_and_the_requested_sans(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    below = f"c1.edge-zone-a1.region-a.global.{TRUST_DOMAIN}"
    leaf = zone.issue(
        new_tls_key().public_key(),
        Kind.CONTROLLER,
        "a1-control",
        certificate_tree.made_at,
        servers=ServerNames(dns=[below], ip=["127.0.0.1", "::1"]),
    )
    name = f"edge-zone-a1.region-a.global.{TRUST_DOMAIN}"
    assert get_dns_names(leaf) == (name, f"_nodes.{name}", below)
    relay = issue_certificate(zone, certificate_tree, Kind.RELAY, "r1")
    assert get_dns_names(relay) == (f"_nodes.{name}",)
    assert describe(leaf)["serves"] == [*get_dns_names(leaf), "127.0.0.1", "::1"]
    usages = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert set(usages) == {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}


def test_ca_cannot_issue_server_names_outside_its_domain(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    for name in (f"region-a.global.{TRUST_DOMAIN}", f"edge-zone-a2.region-a.global.{TRUST_DOMAIN}"):
        with pytest.raises(NameInvalid, match="may issue server names only under"):
            zone.issue(
                new_tls_key().public_key(),
                Kind.CONTROLLER,
                "a1-control",
                certificate_tree.made_at,
                servers=ServerNames(dns=[name]),
            )


def test_custom_dns_names_must_be_permitted_by_every_ca_in_the_chain(certificate_tree: CertificateTree) -> None:
    at = certificate_tree.made_at
    root_key, key = new_tls_key(), new_tls_key()
    plain = certificate_tree.root.issue_ca(root_key.public_key(), "global", at)
    above = IssuingCa(root_key, (plain, *certificate_tree.root.certificates))
    with pytest.raises(NameInvalid, match="may issue server names only under"):
        above.issue_ca(key.public_key(), "region-c", at, permit_dns=["example.net"])
    widened = certificate_tree.root.issue_ca(root_key.public_key(), "global", at, permit_dns=["example.net"])
    above = IssuingCa(root_key, (widened, *certificate_tree.root.certificates))
    region = IssuingCa(
        key, (above.issue_ca(key.public_key(), "region-c", at, permit_dns=["c.example.net"]), *above.certificates)
    )
    leaf = region.issue(
        new_tls_key().public_key(), Kind.CONTROLLER, "c", at, servers=ServerNames(dns=["control.c.example.net"])
    )
    assert "control.c.example.net" in get_dns_names(leaf)


def test_validity_is_backdated_and_capped_by_the_ca_lifetime(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    leaf = issue_certificate(zone, certificate_tree, Kind.NODE, "n1")
    begins = certificate_tree.made_at - BACKDATE_MARGIN
    assert abs(leaf.not_valid_before_utc - begins) < timedelta(seconds=1)
    ends = certificate_tree.made_at + timedelta(hours=24)
    assert abs(leaf.not_valid_after_utc - ends) < timedelta(seconds=1)
    assert leaf.not_valid_before_utc < compute_renewal_time(leaf) < leaf.not_valid_after_utc
    late = zone.certificate.not_valid_after_utc - timedelta(hours=1)
    last = zone.issue(new_tls_key().public_key(), Kind.NODE, "n1", late)
    assert last.not_valid_after_utc == zone.certificate.not_valid_after_utc
    with pytest.raises(CertificateRejected) as exc_info:
        zone.issue(new_tls_key().public_key(), Kind.NODE, "n1", late + timedelta(days=1))
    assert exc_info.value.reason is Reason.EXPIRED
    with pytest.raises(CertificateRejected, match="400 days"):
        zone.issue(
            new_tls_key().public_key(), Kind.USER, "alice", certificate_tree.made_at, lifetime=timedelta(days=401)
        )


def test_ca_cannot_be_issued_for_an_ancestor_domain(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    for domain in ("global", "region-a", "edge-zone-a1"):
        with pytest.raises(NameInvalid, match="already in the issuer's path"):
            zone.issue_ca(new_tls_key().public_key(), domain, certificate_tree.made_at)


def test_ca_loads_only_with_its_matching_key(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    roots, at = certificate_tree.root.certificates, certificate_tree.made_at
    opened = IssuingCa.from_chain(zone.key, zone.intermediates, roots, at)
    assert opened.certificates == zone.certificates
    with pytest.raises(CertificateRejected) as exc_info:
        IssuingCa.from_chain(new_tls_key(), zone.intermediates, roots, at)
    assert exc_info.value.reason is Reason.KEY_UNSUPPORTED
    with pytest.raises(CertificateRejected):
        IssuingCa.from_chain(zone.key, zone.intermediates, roots, at + timedelta(days=365 * 10))
    assert "key" not in repr(opened)


def _request_of(key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> bytes:
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return request.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


#: The object identifier of the curve in a key's encoding.
_P256 = b"\x2a\x86\x48\xce\x3d\x03\x01\x07"


def test_csr_with_an_unsupported_key_or_invalid_signature_is_rejected() -> None:
    unfit = [_request_of(rsa.generate_private_key(65537, 2048)), _request_of(ec.generate_private_key(ec.SECP384R1()))]
    good = bytearray(new_csr(new_tls_key()))
    good[-1] ^= 1
    for request in (*unfit, bytes(good)):
        with pytest.raises(CertificateRejected) as exc_info:
            verify_csr(request)
        assert exc_info.value.reason in (Reason.KEY_UNSUPPORTED, Reason.MALFORMED)
    unknown_curve = bytes(good).replace(_P256, b"\x2a\x86\x48\xd3\x3d\x03\x01\x07")
    for garbage in (unknown_curve, b"", b"\x30\x80", b"-----BEGIN", b"x" * (MAX_REQUEST_BYTES + 1)):
        with pytest.raises(CertificateRejected):
            verify_csr(garbage)


def test_leaf_is_not_issued_for_a_key_that_tls_cannot_use(certificate_tree: CertificateTree) -> None:
    zone = certificate_tree.authorities["edge-zone-a1"]
    key = SigningKey.generate().public_key()
    assert isinstance(key, ed25519.Ed25519PublicKey)
    with pytest.raises(CertificateRejected) as exc_info:
        zone.issue(key, Kind.NODE, "n1", certificate_tree.made_at)
    assert exc_info.value.reason is Reason.KEY_UNSUPPORTED
