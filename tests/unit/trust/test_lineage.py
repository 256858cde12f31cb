"""The line that a renewed certificate names: complete as far as it reaches, bounded, and never read wrongly."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from souverix.trust.authority import BACKDATED, describe, is_from_future, renewal_time
from souverix.trust.certificates import check_time, fingerprint, parse_der, to_der, verify_chain
from souverix.trust.errors import CertificateRefused
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.lineage import MAX_RENEWED_FROM, OID, lineage_extension, lineage_of
from tests.certificates import CertificateTree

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


def hashed(certificate: x509.Certificate) -> bytes:
    return certificate.fingerprint(hashes.SHA256())


def test_what_was_renewed_from_none_begins_a_line(certificate_tree: CertificateTree) -> None:
    [first] = line(certificate_tree, 1)
    begins = first.not_valid_before_utc
    assert lineage_of(first) == (begins, begins, ())
    assert "renewed_from" not in describe(first)


def test_a_renewed_certificate_names_all_before_it_and_when_its_line_began(
    certificate_tree: CertificateTree,
) -> None:
    first, second, third = line(certificate_tree, 3)
    again = parse_der(to_der(third))
    began = first.not_valid_before_utc
    assert lineage_of(again) == (began, began + 2 * HOUR, (hashed(second), hashed(first)))
    assert describe(again)["renewed_from"] == [fingerprint(second), fingerprint(first)]
    authority = certificate_tree.authorities["region-a"]
    chain = (again, *authority.intermediates)
    verify_chain(chain, certificate_tree.root.certificates, certificate_tree.made_at + 3 * HOUR)


def test_of_a_long_line_the_first_and_the_last_are_named(certificate_tree: CertificateTree) -> None:
    made = line(certificate_tree, MAX_RENEWED_FROM + 4)
    began, _, renewed_from = lineage_of(made[-1])
    assert began == made[0].not_valid_before_utc
    latest = [hashed(each) for each in reversed(made[-MAX_RENEWED_FROM:-1])]
    assert list(renewed_from) == [*latest, hashed(made[0])]


def test_what_was_renewed_while_a_clock_ran_ahead_is_good_now_and_due_at_once(
    certificate_tree: CertificateTree,
) -> None:
    authority, now = certificate_tree.authorities["region-a"], certificate_tree.made_at
    first = authority.issue(new_tls_key().public_key(), Kind.NODE, "n1", now)
    ahead = authority.issue(
        new_tls_key().public_key(), Kind.NODE, "n1", now + 6 * DAY, renewed_from=first
    )
    check_time(ahead, now)
    check_time(ahead, now + 6 * DAY)
    assert is_from_future(ahead, now)
    again = authority.issue(new_tls_key().public_key(), Kind.NODE, "n1", now, renewed_from=ahead)
    check_time(again, now)
    assert not is_from_future(again, now)
    assert lineage_of(again).began == first.not_valid_before_utc


def test_a_renewed_certificate_is_due_by_its_own_life(certificate_tree: CertificateTree) -> None:
    first, *_, last = line(certificate_tree, 20)
    made_at = certificate_tree.made_at + 19 * HOUR
    assert last.not_valid_before_utc > first.not_valid_before_utc
    assert renewal_time(last) - made_at == renewal_time(first) - certificate_tree.made_at
    assert lineage_of(last).life_began == (made_at - BACKDATED).replace(microsecond=0)


def principal(tree: CertificateTree, value: bytes) -> x509.Certificate:
    """A certificate with something else in that extension, as no authority of ours would sign it."""
    issuer, key = tree.authorities["region-a"], new_tls_key()
    model = issuer.issue(key.public_key(), Kind.NODE, "n1", tree.made_at)
    builder = (
        x509.CertificateBuilder()
        .subject_name(model.subject)
        .issuer_name(model.issuer)
        .public_key(key.public_key())
        .serial_number(model.serial_number)
        .not_valid_before(model.not_valid_before_utc)
        .not_valid_after(model.not_valid_after_utc)
    )
    for extension in model.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    builder = builder.add_extension(x509.UnrecognizedExtension(OID, value), critical=False)
    return builder.sign(issuer.key, hashes.SHA256())


@pytest.mark.parametrize(
    "spoil",
    [
        lambda value: b"",
        lambda value: value[:1],
        lambda value: value[:-1],
        lambda value: value + b"\0",
        lambda value: b"\x02" + value[1:],
        lambda value: value[:2] + b"\xff" * 8 + value[10:],
        lambda value: value[:10] + b"\0" * 8 + value[18:],
        lambda value: value[:10] + b"\xff" * 8 + value[18:],
        lambda value: b"\x04\x10" + value[2:18],
        lambda value: b"\x04\x81\x30" + value[2:],
        lambda value: b"\x04\x82\xff\xff" + value[2:],
    ],
    ids=[
        "nothing", "one byte", "cut short", "more after it", "another type", "begun later than itself",
        "own life before it is good", "own life after its end",
        "names nobody", "length in more bytes than needed", "longer than it is",
    ],
)  # fmt: skip
def test_anything_else_in_its_place_is_refused(
    certificate_tree: CertificateTree, spoil: Callable[[bytes], bytes]
) -> None:
    [first] = line(certificate_tree, 1)
    good = lineage_extension(first, first.not_valid_before_utc).value
    assert lineage_of(principal(certificate_tree, good)).renewed_from == (hashed(first),)
    with pytest.raises(CertificateRefused):
        lineage_of(principal(certificate_tree, spoil(good)))
