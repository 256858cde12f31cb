"""Certificate chain validation and its failure modes. Tests pass explicit times instead of waiting for expiry."""

import secrets
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import (
    MAX_CHAIN_LENGTH,
    MAX_PEM_BYTES,
    certificate_identity,
    check_issued,
    fingerprint,
    parse_der,
    parse_pem,
    path_to_root,
    to_der,
    to_pem,
    verify_ca_chain,
    verify_chain,
)
from souverix.trust.errors import CertificateRejected, Reason, TrustError
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from tests.support.builders.certificates import CertificateTree, create_child_ca


@pytest.fixture
def zone(certificate_tree: CertificateTree) -> IssuingCa:
    return certificate_tree.authorities["edge-zone-a1"]


def issue_chain(
    authority: IssuingCa, at: datetime, kind: Kind = Kind.NODE, name: str = "n1"
) -> tuple[x509.Certificate, ...]:
    leaf = authority.issue(new_tls_key().public_key(), kind, name, at)
    return (leaf, *authority.intermediates)


def reason_of(chain: tuple[x509.Certificate, ...], tree: CertificateTree, at: datetime | None = None) -> Reason:
    with pytest.raises(CertificateRejected) as exc_info:
        verify_chain(chain, tree.root.certificates, at or tree.made_at)
    return exc_info.value.reason


def forge_certificate(
    issuer: IssuingCa,
    uris: list[str],
    *,
    ca: bool | None = False,
    names: list[x509.GeneralName] | None = None,
    permitted: list[str] | None = None,
) -> tuple[IssuingCa, x509.Certificate]:
    """Returns an arbitrary certificate, as a compromised CA could sign it."""
    key = new_tls_key()
    now = datetime.now(UTC)
    alternative = [*(x509.UniformResourceIdentifier(uri) for uri in uris), *(names or [])]
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.oid.NameOID.COMMON_NAME, f"forged {secrets.token_hex(4)}")]))
        .issuer_name(issuer.certificate.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(hours=1))
        .add_extension(x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH]), False)
        .add_extension(x509.KeyUsage(True, False, False, False, False, bool(ca), False, False, False), True)
    )
    if alternative:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternative), False)
    if ca is not None:
        builder = builder.add_extension(x509.BasicConstraints(ca=ca, path_length=None), True)
    if permitted is not None:
        constraints = x509.NameConstraints([x509.DNSName(name) for name in permitted], None)
        builder = builder.add_extension(constraints, True)
    certificate = builder.sign(issuer.key, hashes.SHA256())
    return IssuingCa(key, (certificate, *issuer.certificates)), certificate


def test_chain_is_valid_in_any_order_and_with_the_root_included(
    certificate_tree: CertificateTree, zone: IssuingCa
) -> None:
    leaf, *above = issue_chain(zone, certificate_tree.made_at)
    roots, at = certificate_tree.root.certificates, certificate_tree.made_at
    straight = verify_chain((leaf, *above), roots, at)
    assert verify_chain((leaf, *reversed(above), *roots), roots, at) == straight
    assert straight.certificates[1] == zone.certificate
    assert straight.identity.principal == "node:n1"
    assert path_to_root((leaf, *above), roots) == straight.path


def test_chain_is_valid_only_while_every_certificate_is_valid(
    certificate_tree: CertificateTree, zone: IssuingCa
) -> None:
    chain = issue_chain(zone, certificate_tree.made_at)
    assert reason_of(chain, certificate_tree, certificate_tree.made_at - timedelta(days=1)) is (Reason.NOT_YET_VALID)
    assert reason_of(chain, certificate_tree, certificate_tree.made_at + timedelta(hours=25)) is (Reason.EXPIRED)
    old = certificate_tree.authorities["region-a"]
    brief_key = new_tls_key()
    brief = old.issue_ca(
        brief_key.public_key(), "edge-zone-a7", certificate_tree.made_at, lifetime=timedelta(minutes=1)
    )
    authority = IssuingCa(brief_key, (brief, *old.certificates))
    chain = issue_chain(authority, certificate_tree.made_at)
    assert reason_of(chain, certificate_tree, certificate_tree.made_at + timedelta(minutes=2)) is (Reason.EXPIRED)


def test_a_chain_to_another_root_is_not_trusted(certificate_tree: CertificateTree) -> None:
    root = new_root(new_tls_key(), "souverix.test", "global", certificate_tree.made_at)
    stranger = create_child_ca(root, "global", certificate_tree.made_at)
    chain = issue_chain(stranger, certificate_tree.made_at)
    assert reason_of(chain, certificate_tree) is Reason.UNKNOWN_ISSUER
    assert reason_of((*chain, *root.certificates), certificate_tree) is Reason.UNKNOWN_ISSUER


def test_missing_and_unrelated_certificates_are_rejected(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    leaf, own, *above = issue_chain(zone, certificate_tree.made_at)
    assert reason_of((leaf, *above), certificate_tree) is Reason.UNKNOWN_ISSUER
    alien = certificate_tree.authorities["region-b"].certificate
    assert reason_of((leaf, own, *above, alien), certificate_tree) is Reason.MALFORMED
    many = (leaf, own, *above, *[alien] * MAX_CHAIN_LENGTH)
    assert reason_of(many, certificate_tree) is Reason.TOO_LARGE


def test_ca_can_issue_identities_only_for_its_own_domain(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    for uri in (
        "spiffe://souverix.test/region-a/controller/region-a-control",
        "spiffe://souverix.test/edge-zone-a2/node/n1",
        "spiffe://elsewhere.test/edge-zone-a1/node/n1",
    ):
        _, leaf = forge_certificate(zone, [uri])
        assert reason_of((leaf, *zone.intermediates), certificate_tree) is Reason.OUT_OF_SCOPE


def test_ca_that_impersonates_another_domain_is_an_unknown_issuer(
    certificate_tree: CertificateTree, zone: IssuingCa
) -> None:
    """The chain is valid through another path, but a verifier that knows the domain's CA rejects it."""
    claimed = ["spiffe://souverix.test/region-b/ca/region-b"]
    below = ["x.edge-zone-a1.region-a.global.souverix.test"]
    false_region, _ = forge_certificate(zone, claimed, ca=True, permitted=below)
    _, leaf = forge_certificate(false_region, ["spiffe://souverix.test/region-b/user/admin"])
    at, roots = certificate_tree.made_at, certificate_tree.root.certificates
    chain = verify_chain((leaf, *false_region.intermediates), roots, at)
    assert chain.path == ("global", "region-a", "edge-zone-a1", "region-b")
    with pytest.raises(CertificateRejected) as exc_info:
        check_issued(leaf, [certificate_tree.authorities["region-b"].certificate], at)
    assert exc_info.value.reason is Reason.UNKNOWN_ISSUER


def test_ca_cannot_widen_its_name_constraints(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    _, leaf = forge_certificate(
        zone,
        ["spiffe://souverix.test/edge-zone-a1/controller/a1-control"],
        names=[x509.DNSName("region-a.global.souverix.test")],
    )
    assert reason_of((leaf, *zone.intermediates), certificate_tree) is Reason.OUT_OF_SCOPE
    own = ["spiffe://souverix.test/cluster-1/ca/cluster-1"]
    for permitted in (None, ["region-a.global.souverix.test"]):
        cluster, _ = forge_certificate(zone, own, ca=True, permitted=permitted)
        _, leaf = forge_certificate(cluster, ["spiffe://souverix.test/cluster-1/node/n1"])
        assert reason_of((leaf, *cluster.intermediates), certificate_tree) is Reason.OUT_OF_SCOPE


def test_leaf_cannot_issue_certificates(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    for uri, ca in (
        ("spiffe://souverix.test/edge-zone-a1/node/n1", False),
        ("spiffe://souverix.test/edge-zone-a1/node/n1", True),
        ("spiffe://souverix.test/edge-zone-a1/ca/edge-zone-a1", False),
        ("spiffe://souverix.test/edge-zone-a1/ca/edge-zone-a1", None),
    ):
        node, _ = forge_certificate(zone, [uri], ca=ca, permitted=["edge-zone-a1.region-a.global.souverix.test"])
        _, leaf = forge_certificate(node, ["spiffe://souverix.test/edge-zone-a1/user/admin"])
        chain = (leaf, *node.intermediates)
        assert reason_of(chain, certificate_tree) is Reason.ISSUER_NOT_CA


def test_ca_certificate_cannot_authenticate_a_client(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    assert reason_of(zone.intermediates, certificate_tree) is Reason.NOT_A_LEAF
    with pytest.raises(CertificateRejected) as exc_info:
        check_issued(zone.certificate, [zone.certificates[1]], certificate_tree.made_at)
    assert exc_info.value.reason is Reason.NOT_A_LEAF


@pytest.mark.parametrize(
    "uris",
    [
        [],
        ["https://souverix.test/edge-zone-a1/node/n1"],
        ["spiffe://souverix.test/edge-zone-a1/node/n1", "spiffe://souverix.test/edge-zone-a1/node/n2"],
    ],
)
def test_certificate_must_contain_exactly_one_identity(
    certificate_tree: CertificateTree, zone: IssuingCa, uris: list[str]
) -> None:
    _, leaf = forge_certificate(zone, uris)
    assert reason_of((leaf, *zone.intermediates), certificate_tree) is Reason.NO_IDENTITY


def test_leaf_is_verified_only_against_known_cas(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    at = certificate_tree.made_at
    leaf = issue_chain(zone, at)[0]
    renewed = create_child_ca(certificate_tree.authorities["region-a"], "edge-zone-a1", at)
    assert check_issued(leaf, [renewed.certificate, zone.certificate], at) == zone.certificate
    for known in ([], [renewed.certificate], [certificate_tree.root.certificate]):
        with pytest.raises(CertificateRejected) as exc_info:
            check_issued(leaf, known, at)
        assert exc_info.value.reason is Reason.UNKNOWN_ISSUER
    with pytest.raises(CertificateRejected) as exc_info:
        check_issued(leaf, [zone.certificate], at + timedelta(days=2))
    assert exc_info.value.reason is Reason.EXPIRED


def test_ca_chain_is_verified_without_a_leaf(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    roots, at = certificate_tree.root.certificates, certificate_tree.made_at
    assert verify_ca_chain(zone.intermediates, roots, at) == zone.certificates
    assert verify_ca_chain(roots, roots, at) == roots
    with pytest.raises(CertificateRejected):
        verify_ca_chain(zone.intermediates[:1], roots, at)


def test_pem_and_der_round_trip_and_limits_are_enforced(zone: IssuingCa) -> None:
    certificates = zone.certificates
    assert parse_pem(b"a comment\n" + to_pem(certificates)) == certificates
    assert parse_der(to_der(certificates[0])) == certificates[0]
    assert len(fingerprint(certificates[0])) == 64
    for data, reason in (
        (b"", Reason.MALFORMED),
        (b"x" * (MAX_PEM_BYTES + 1), Reason.TOO_LARGE),
        (to_pem(certificates[:1] * (MAX_CHAIN_LENGTH + 1)), Reason.TOO_LARGE),
        (b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----", Reason.MALFORMED),
    ):
        with pytest.raises(CertificateRejected) as exc_info:
            parse_pem(data)
        assert exc_info.value.reason is reason


def test_invalid_x509_version_is_rejected(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    leaf, *_ = issue_chain(zone, certificate_tree.made_at)
    version_3, version_67 = b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x42"
    assert version_3 in to_der(leaf)
    with pytest.raises(CertificateRejected) as exc_info:
        parse_der(to_der(leaf).replace(version_3, version_67, 1))
    assert exc_info.value.reason is Reason.MALFORMED


def test_mutated_certificate_is_rejected_without_crashing(certificate_tree: CertificateTree, zone: IssuingCa) -> None:
    rng = Random(4)
    leaf, *above = issue_chain(zone, certificate_tree.made_at)
    good = to_der(leaf)
    for _ in range(500):
        bad = bytearray(good)
        for _ in range(rng.randint(1, 4)):
            bad[rng.randrange(len(bad))] ^= 1 << rng.randrange(8)
        if bytes(bad) == good:
            continue
        with pytest.raises(TrustError):
            verify_chain((parse_der(bytes(bad)), *above), certificate_tree.root.certificates, certificate_tree.made_at)
    assert certificate_identity(leaf).name == "n1"
