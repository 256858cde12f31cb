"""Tests which certificates of a controller's former domain remain valid after a domain move."""

from datetime import UTC, datetime

from cryptography import x509

from controller.auth.former_domains import FormerDomains
from controller.config.moves import PastMove
from controller.fleet.trust import trust_key
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import certificate_identity, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.moves import sign_notice
from tests.support.builders.certificates import create_child_ca
from tests.support.fakes.memory_controller import ROOT, root_controller

NOW = datetime.now(UTC)
GLOBAL = create_child_ca(new_root(new_tls_key(), "fleet.example", ROOT, NOW), ROOT, NOW)
REPLACED, ZONE = (create_child_ca(GLOBAL, "zone", NOW) for _ in range(2))
SUCCESSOR = GLOBAL.issue_ca(ZONE.key.public_key(), "zone-b", NOW)


def record(domain: str, in_use: x509.Certificate, *former: x509.Certificate) -> CertificateAuthority:
    withdrawn = [{"certificate": to_der(certificate)} for certificate in former]
    return CertificateAuthority(domain=domain, certificates=[to_der(in_use)], withdrawn=withdrawn)


def former_domains(present: CertificateAuthority) -> FormerDomains:
    root = root_controller()
    root.declare("zone-b", ROOT)
    root.submit(lambda p: p.write(*trust_key("zone-b"), present, principal="user:test"))
    notice = sign_notice(ZONE, (ROOT, "zone-b")).SerializeToString().hex()
    trust = record("zone", ZONE.certificate, REPLACED.certificate).SerializeToString().hex()
    move = PastMove("zone", "zone-b", "zone-b-control", "global-control", [], notice, trust)
    return FormerDomains(root.state, "zone-b", [move])


def leaf(authority: IssuingCa, kind: Kind = Kind.NODE) -> x509.Certificate:
    return authority.issue(new_tls_key().public_key(), kind, "n1", NOW)


def test_only_machine_certificates_from_the_moved_ca_are_accepted() -> None:
    former = former_domains(record("zone-b", SUCCESSOR))
    assert former.find_issuer(leaf(ZONE)) == ZONE.certificate
    assert former.find_issuer(leaf(ZONE, Kind.USER)) is None
    assert former.find_issuer(leaf(REPLACED)) is None
    assert [withdrawn_ca.certificate for withdrawn_ca in former.withdrawn_cas("zone")] == [REPLACED.certificate]


def test_rotation_after_a_move_also_withdraws_the_former_ca() -> None:
    other = create_child_ca(GLOBAL, "zone-b", NOW).certificate
    former = former_domains(record("zone-b", other, SUCCESSOR))
    assert former.find_issuer(leaf(ZONE)) is None
    assert ZONE.certificate in [withdrawn_ca.certificate for withdrawn_ca in former.withdrawn_cas("zone")]


def test_machine_identities_include_the_identity_before_the_move() -> None:
    moved = certificate_identity(leaf(IssuingCa(ZONE.key, (SUCCESSOR, *GLOBAL.certificates))))
    identities = former_domains(record("zone-b", SUCCESSOR)).all_identities(moved)
    assert identities == {str(moved), str(certificate_identity(leaf(ZONE)))}
