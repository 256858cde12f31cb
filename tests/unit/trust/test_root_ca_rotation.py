"""A certificate holder accepts a new root only if a trusted root signed it. Its files stay usable throughout."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from souverix.trust import root_ca_rotation
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials, TrustFiles, write_file, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.root_ca_rotation import (
    apply_trust_bundle,
    is_bundle_installed,
    must_renew,
    select_trusted_roots,
    sign_rotation,
    summarize_installed_trust,
    write_credentials,
)
from souverix.v1.trust_pb2 import TrustBundle
from tests.support.builders.certificates import create_child_ca

NOW = datetime.now(UTC)
FIRST, SECOND, THIRD, STRANGER = (new_root(new_tls_key(), "fleet.example", "global", NOW) for _ in range(4))
LINE = [sign_rotation(FIRST, SECOND.certificate), sign_rotation(SECOND, THIRD.certificate)]
TOP = create_child_ca(FIRST, "global", NOW)
ZONE = create_child_ca(TOP, "zone", NOW)


def roots(*authorities: IssuingCa) -> list[bytes]:
    return [to_der(authority.certificate) for authority in authorities]


def node() -> Credentials:
    key = new_tls_key()
    leaf = ZONE.issue(key.public_key(), Kind.NODE, "n1", NOW)
    return Credentials(key, (leaf, *ZONE.intermediates), (FIRST.certificate,))


def under(root: IssuingCa) -> list[bytes]:
    """Returns the zone's chain after a root CA has signed the top-level CA's key."""
    top = root.issue_successor(TOP.key.public_key(), TOP.certificate, NOW)
    return [to_der(ZONE.certificate), to_der(top)]


def test_holder_catches_up_after_missing_two_root_rotations() -> None:
    bundle = TrustBundle(roots=roots(THIRD), rotations=LINE)
    assert select_trusted_roots([FIRST.certificate], bundle) == (THIRD.certificate,)


def test_root_not_signed_by_a_trusted_root_is_rejected() -> None:
    forged = sign_rotation(STRANGER, SECOND.certificate)
    forged.previous = to_der(FIRST.certificate)
    swapped = sign_rotation(FIRST, STRANGER.certificate)
    swapped.next = to_der(SECOND.certificate)
    for rotations in ([], [forged], [swapped], LINE[1:]):
        bundle = TrustBundle(roots=roots(SECOND, THIRD), rotations=rotations)
        assert select_trusted_roots([FIRST.certificate], bundle) == (FIRST.certificate,)


def test_rotation_cannot_revert_to_an_earlier_root() -> None:
    bundle = TrustBundle(roots=roots(FIRST), rotations=LINE)
    assert select_trusted_roots([SECOND.certificate], bundle) == (SECOND.certificate,)


def test_a_new_root_changes_the_chain_and_not_the_certificate() -> None:
    before = node()
    bundle = TrustBundle(roots=roots(THIRD), rotations=LINE, authorities=under(THIRD))
    after = apply_trust_bundle(before, bundle)
    assert after.verify(NOW).certificates[-1] == THIRD.certificate
    assert (after.leaf, after.roots) == (before.leaf, (THIRD.certificate,))
    assert not must_renew(after, bundle)
    assert is_bundle_installed(summarize_installed_trust(after), bundle)
    assert not is_bundle_installed(summarize_installed_trust(before), bundle)


def test_chain_to_an_unverifiable_root_changes_nothing() -> None:
    before = node()
    assert apply_trust_bundle(before, TrustBundle(roots=roots(STRANGER), authorities=under(STRANGER))) == before


def test_holder_with_a_replaced_ca_retains_its_root_until_renewal() -> None:
    zone = create_child_ca(create_child_ca(SECOND, "global", NOW), "zone", NOW)
    bundle = TrustBundle(roots=roots(SECOND), rotations=LINE, authorities=map(to_der, zone.intermediates))
    after = apply_trust_bundle(node(), bundle)
    assert after.roots == (SECOND.certificate, FIRST.certificate)
    assert must_renew(after, bundle)


def test_the_files_can_be_read_after_each_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before, files = node(), TrustFiles.in_directory(tmp_path)
    write_roots(tmp_path, before.roots)
    write_identity(tmp_path, before.key_pem, before.certificates)
    read = []

    def write_and_read(path: Path, data: bytes, *, private: bool) -> None:
        write_file(path, data, private=private)
        read.append(files.read())

    monkeypatch.setattr(root_ca_rotation, "write_file", write_and_read)
    bundle = TrustBundle(roots=roots(THIRD), rotations=LINE, authorities=under(THIRD))
    write_credentials(files, before, apply_trust_bundle(before, bundle))
    assert len(read) == 3
    assert read[-1] == apply_trust_bundle(before, bundle)
