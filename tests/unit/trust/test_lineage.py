"""The renewal lineage recorded in a certificate: contents, size limit and parsing."""

import base64
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtensionOID, NameOID

from souverix.trust.ca import BACKDATE_MARGIN, compute_renewal_time, describe, is_from_future, verify_csr
from souverix.trust.certificates import check_time, fingerprint, parse_der, to_der, verify_chain
from souverix.trust.errors import CertificateRejected
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.lineage import MAX_RENEWED_FROM, get_lineage, lineage_name
from tests.support.builders.certificates import CertificateTree

HOUR, DAY = timedelta(hours=1), timedelta(days=1)


def line(tree: CertificateTree, length: int) -> list[x509.Certificate]:
    """Certificates of one node, each renewed from the one before, an hour later."""
    authority = tree.authorities["region-a"]
    made: list[x509.Certificate] = []
    for number in range(length):
        made.append(
            authority.issue(
                new_tls_key().public_key(),
                Kind.NODE,
                "n1",
                tree.made_at + number * HOUR,
                renewed_from=made[-1] if made else None,
            )
        )
    return made


def sha256_fingerprint(certificate: x509.Certificate) -> bytes:
    return certificate.fingerprint(hashes.SHA256())


def test_initial_certificate_starts_a_lineage(certificate_tree: CertificateTree) -> None:
    [first] = line(certificate_tree, 1)
    begins = first.not_valid_before_utc
    assert get_lineage(first) == (begins, begins, ())
    assert "renewed_from" not in describe(first)


def test_renewed_certificate_lists_its_predecessors_and_lineage_start(certificate_tree: CertificateTree) -> None:
    first, second, third = line(certificate_tree, 3)
    again = parse_der(to_der(third))
    began = first.not_valid_before_utc
    assert get_lineage(again) == (began, began + 2 * HOUR, (sha256_fingerprint(second), sha256_fingerprint(first)))
    assert describe(again)["renewed_from"] == [fingerprint(second), fingerprint(first)]
    authority = certificate_tree.authorities["region-a"]
    chain = (again, *authority.intermediates)
    verify_chain(chain, certificate_tree.root.certificates, certificate_tree.made_at + 3 * HOUR)


def test_long_lineage_retains_the_first_and_last_entries(certificate_tree: CertificateTree) -> None:
    made = line(certificate_tree, MAX_RENEWED_FROM + 4)
    began, _, renewed_from = get_lineage(made[-1])
    assert began == made[0].not_valid_before_utc
    latest = [sha256_fingerprint(certificate) for certificate in reversed(made[-MAX_RENEWED_FROM:-1])]
    assert list(renewed_from) == [*latest, sha256_fingerprint(made[0])]


def test_certificate_renewed_under_a_fast_clock_is_valid_and_due_for_renewal(certificate_tree: CertificateTree) -> None:
    authority, now = certificate_tree.authorities["region-a"], certificate_tree.made_at
    first = authority.issue(new_tls_key().public_key(), Kind.NODE, "n1", now)
    ahead = authority.issue(new_tls_key().public_key(), Kind.NODE, "n1", now + 6 * DAY, renewed_from=first)
    check_time(ahead, now)
    check_time(ahead, now + 6 * DAY)
    assert is_from_future(ahead, now)
    again = authority.issue(new_tls_key().public_key(), Kind.NODE, "n1", now, renewed_from=ahead)
    check_time(again, now)
    assert not is_from_future(again, now)
    assert get_lineage(again).lineage_start == first.not_valid_before_utc


def test_renewal_time_depends_on_the_renewed_certificates_own_lifetime(certificate_tree: CertificateTree) -> None:
    first, *_, last = line(certificate_tree, 20)
    made_at = certificate_tree.made_at + 19 * HOUR
    assert last.not_valid_before_utc > first.not_valid_before_utc
    assert compute_renewal_time(last) - made_at == compute_renewal_time(first) - certificate_tree.made_at
    assert get_lineage(last).lifetime_start == (made_at - BACKDATE_MARGIN).replace(microsecond=0)


def test_renewed_certificates_use_only_standard_extensions(certificate_tree: CertificateTree) -> None:
    """Go rejects a whole certificate if an extension's OID has a large arc, and the project has no arc of its own."""
    ca = certificate_tree.authorities["global"].certificate
    renewed_ca = certificate_tree.root.issue_successor(ca.public_key(), ca, certificate_tree.made_at)
    assert get_lineage(renewed_ca).renewed_from == (sha256_fingerprint(ca),)
    for certificate in (ca, renewed_ca, *line(certificate_tree, 2)):
        for extension in certificate.extensions:
            assert extension.oid in vars(ExtensionOID).values()


def test_a_request_cannot_choose_its_lineage(certificate_tree: CertificateTree) -> None:
    authority, now = certificate_tree.authorities["region-a"], certificate_tree.made_at
    [own], [other] = line(certificate_tree, 1), line(certificate_tree, 1)
    request = (
        x509.CertificateSigningRequestBuilder(x509.Name([]))
        .add_extension(x509.SubjectAlternativeName([lineage_name(other, now)]), critical=False)
        .sign(new_tls_key(), hashes.SHA256())
    )
    key = verify_csr(request.public_bytes(Encoding.DER))
    assert get_lineage(authority.issue(key, Kind.NODE, "n1", now)).renewed_from == ()
    renewed = authority.issue(key, Kind.NODE, "n1", now, renewed_from=own)
    assert get_lineage(renewed).renewed_from == (sha256_fingerprint(own),)


def with_qualifiers(*values: str) -> x509.Certificate:
    """Returns a certificate with these dnQualifier names, valid from second 100 to second 200."""
    key, subject = new_tls_key(), x509.Name([])
    begins, ends = datetime.fromtimestamp(100, UTC), datetime.fromtimestamp(200, UTC)
    names = x509.SubjectAlternativeName(
        x509.DirectoryName(x509.Name([x509.NameAttribute(NameOID.DN_QUALIFIER, value)])) for value in values
    )
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, begins, ends)
    return builder.add_extension(names, critical=False).sign(key, hashes.SHA256())


def zeros(count: int) -> str:
    return base64.b64encode(bytes(count)).decode()


VALID = f"lineage:50:150:{zeros(32)}"
MALFORMED = {
    "empty": ["lineage:"],
    "no fingerprint": ["lineage:50:150:"],
    "partial fingerprint": [f"lineage:50:150:{zeros(33)}"],
    "too many fingerprints": [f"lineage:50:150:{zeros(32 * (MAX_RENEWED_FROM + 1))}"],
    "truncated": [VALID[:-1]],
    "trailing data": [VALID + ":"],
    "negative time": [f"lineage:-1:150:{zeros(32)}"],
    "lineage starts after the certificate": [f"lineage:101:150:{zeros(32)}"],
    "lifetime starts before validity": [f"lineage:50:99:{zeros(32)}"],
    "lifetime starts after expiry": [f"lineage:50:201:{zeros(32)}"],
    "two lineages": [VALID, VALID],
}


def test_other_qualifiers_are_ignored() -> None:
    assert get_lineage(with_qualifiers("other", VALID)).lineage_start.timestamp() == 50


@pytest.mark.parametrize("case", MALFORMED)
def test_a_malformed_lineage_is_rejected(case: str) -> None:
    with pytest.raises(CertificateRejected):
        get_lineage(with_qualifiers(*MALFORMED[case]))
