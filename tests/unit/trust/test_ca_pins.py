"""CA generations and the order in which clients rank them."""

from datetime import UTC, datetime, timedelta
from hashlib import sha256

import pytest

from controller.features.moves.certificates import certify_successor
from controller.install.join import verify_grant
from souverix.agent.v1.join_pb2 import ChildGrant, JoinTokenDetails
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.join.errors import JoinRejected
from souverix.join.token import Token
from souverix.trust.anchors import build_anchor, get_ca_refs, verify_server
from souverix.trust.ca import IssuingCa, ServerNames, new_root
from souverix.trust.ca_pins import CaPins, CaRef
from souverix.trust.certificates import parse_der, to_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import Credentials
from souverix.trust.generations import MAX_GENERATION, get_generation, next_generation
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.moves import apply_move_notices, sign_notice
from souverix.trust.root_ca_rotation import apply_trust_bundle
from souverix.v1.trust_pb2 import TrustBundle
from tests.support.builders.certificates import create_child_ca

NOW = datetime.now(UTC).replace(microsecond=0)
ROOT = new_root(new_tls_key(), "fleet.example", "global", NOW)
STOLEN, REBUILT = (create_child_ca(ROOT, "global", NOW, generation) for generation in (1, 2))


def parse_chain(text: str) -> list[CaRef]:
    """Parses words that consist of a key's letter and a generation, root domain first."""
    words = zip(("global", "region", "zone", "site"), text.split(), strict=False)
    return [CaRef(domain, int(word[1:]), word[0]) for domain, word in words]


@pytest.mark.parametrize(
    ("seen", "offered", "is_accepted"),
    [
        pytest.param("g0 r5", "g0 R8", True, id="replacement"),
        pytest.param("g0 R8, g0 r5", "g0 r5", False, id="replaced"),
        pytest.param("g0 r5, g0 R5", "g0 r5", True, id="rollback of a planned rotation"),
        pytest.param("g0 R8", "g0 r5 t99", False, id="issued by a replaced parent"),
        pytest.param("g0 r5 t99", "g0 R8 z3", True, id="the parent's replacement outranks it"),
        pytest.param("g0 r5 z3, g0 R8", "g0 r5 z3", True, id="honest zone that is not re-signed"),
        pytest.param("g0 r5 z3, g0 R8", "g0 r5 t3", False, id="imitation of that zone"),
        pytest.param("g0 r5, G1 r0", "g0 r5 z3", True, id="child of a pinned key"),
        pytest.param("G1 r5 z3", "g0 r5 Z4", True, id="replacement by a lagging parent"),
        pytest.param("g0 r5 Z4", "G1 r5 z3", False, id="thief with its parent's new certificate"),
        pytest.param("g0 r5 Z2 S4", "G1 r5 z2 s3", False, id="the same, after a planned rotation"),
        pytest.param("g0 x5 t99", "G1 r5 z3", True, id="false parent with the same generation"),
    ],
)
def test_ranking(seen: str, offered: str, is_accepted: bool) -> None:
    pins = CaPins()
    for chain in seen.split(","):
        pins.learn(parse_chain(chain))
    assert pins.accepts(parse_chain(offered)) == is_accepted


def test_only_a_superseding_certificate_raises_the_generation() -> None:
    key, old = new_tls_key().public_key(), STOLEN.certificate
    assert get_generation(ROOT.issue_successor(key, old, NOW)) == 1
    new = ROOT.issue_successor(key, old, NOW, supersedes=[old])
    assert get_generation(new) == NOW.timestamp()
    assert next_generation([new], NOW - timedelta(days=365)) == NOW.timestamp() + 1


def test_a_stolen_parent_cannot_use_up_its_childs_generations() -> None:
    planted = create_child_ca(STOLEN, "zone", NOW, MAX_GENERATION).certificate
    signed_again = REBUILT.issue_successor(planted.public_key(), planted, NOW)
    assert get_generation(signed_again) < next_generation([planted], NOW) < MAX_GENERATION


def test_a_ca_cannot_raise_its_own_generation() -> None:
    inflated = create_child_ca(IssuingCa(STOLEN.key, ROOT.certificates), "global", NOW, 99)
    assert get_ca_refs((inflated.certificate, *STOLEN.certificates)) == get_ca_refs(STOLEN.certificates)


def test_a_replaced_ca_cannot_move_machines() -> None:
    pins, moved = CaPins(), ("global", "elsewhere")
    pins.learn(get_ca_refs(REBUILT.certificates))
    for ca, expected in ((STOLEN, ("global",)), (REBUILT, moved)):
        notices = [sign_notice(ca, moved)]
        assert apply_move_notices(("global",), notices, ROOT.certificates, NOW, pins) == expected


def test_a_trust_bundle_cannot_lower_the_holders_generations() -> None:
    zone, key = create_child_ca(STOLEN, "zone", NOW), new_tls_key()
    leaf = zone.issue(key.public_key(), Kind.NODE, "edge", NOW)
    signed_again = REBUILT.issue_successor(zone.key.public_key(), zone.certificate, NOW)
    credentials = Credentials(key, (leaf, *zone.intermediates), ROOT.certificates)
    for cas in ((signed_again, REBUILT.certificate), zone.intermediates):
        credentials = apply_trust_bundle(credentials, TrustBundle(authorities=map(to_der, cas)))
        assert credentials.generations == (2, 0)


ZONE = create_child_ca(REBUILT, "zone", NOW)
ZONE_NAME, ZONE_ADDRESS = "zone.global.fleet.example", "192.0.2.7"


def answer_as_another_domain(parent: IssuingCa, name: str, pins: CaPins) -> None:
    """Verifies a server that answers in place of `ZONE`, with the same CA key, as a new child of `parent`."""
    certificate = parent.issue_ca(ZONE.key.public_key(), "alias", NOW, permit_dns=[ZONE_NAME], generation=1)
    ca = IssuingCa(ZONE.key, (certificate, *parent.certificates))
    servers = ServerNames([ZONE_NAME], [ZONE_ADDRESS])
    leaf = ca.issue(new_tls_key().public_key(), Kind.CONTROLLER, "alias", NOW, servers=servers)
    chain = [to_der(certificate) for certificate in (leaf, *ca.intermediates)]
    verify_server(chain, ROOT.certificates, name, pins, build_anchor(ZONE.certificates))


@pytest.mark.parametrize(("parent", "name"), [(ZONE, ZONE_ADDRESS), (ZONE, ZONE_NAME), (REBUILT, ZONE_NAME)])
def test_a_thief_cannot_escape_its_replacement_by_faking_a_site_move(parent: IssuingCa, name: str) -> None:
    with pytest.raises(CertificateRejected, match="was the controller"):
        answer_as_another_domain(parent, name, CaPins())


def test_an_address_follows_a_ca_key_to_another_domain_until_the_ca_is_replaced() -> None:
    pins = CaPins()
    answer_as_another_domain(REBUILT, ZONE_ADDRESS, pins)

    pins.learn(get_ca_refs(create_child_ca(REBUILT, "zone", NOW, 1).certificates))

    with pytest.raises(CertificateRejected, match="was the controller"):
        answer_as_another_domain(REBUILT, ZONE_ADDRESS, pins)


def test_an_address_follows_a_moved_site_but_never_returns_to_its_former_domain() -> None:
    move = DomainMove(successor="moved", authority=to_der(ZONE.certificate))
    certificate = parse_der(certify_successor(REBUILT, move, NOW)[0])
    moved, pins = IssuingCa(ZONE.key, (certificate, *REBUILT.certificates)), CaPins()

    contact(moved, pins, previous=ZONE)
    with pytest.raises(CertificateRejected, match="was the controller"):
        contact(ZONE, pins, previous=moved)


def test_a_client_that_knows_only_a_moved_sites_replacement_rejects_the_former_domain() -> None:
    with pytest.raises(CertificateRejected, match="was the controller"):
        contact(ZONE, CaPins(), previous=create_child_ca(REBUILT, "moved", NOW, 2))


def test_a_client_rejects_a_domain_that_it_cannot_pin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.trust.ca_pins.MAX_PINS", 1)
    with pytest.raises(CertificateRejected, match="too many domains"):
        CaPins().require(parse_chain("g0 r5"))


def test_a_join_response_file_must_be_as_new_as_its_token() -> None:
    root = to_der(ROOT.certificate)
    details = JoinTokenDetails(root_sha256=sha256(root).digest(), path=["global"], name="zone", ca_generations=[2])

    def join(parent: IssuingCa) -> None:
        ca = create_child_ca(parent, "zone", NOW, 99)
        grant = ChildGrant(certificates=map(to_der, ca.certificates), roots=[root])
        verify_grant(grant, Token("global.id.secret", details), ca.key)

    join(REBUILT)
    with pytest.raises(JoinRejected, match="has been replaced"):
        join(STOLEN)


def test_a_thief_cannot_use_up_the_pins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.trust.ca_pins.MAX_REPORTED_PINS", 8)
    monkeypatch.setattr("souverix.trust.ca_pins.MAX_PINS", 16)
    pins, (root, stolen) = CaPins(), parse_chain("g0 r5")
    pins.learn_descendants([root, stolen], [[CaRef(f"false-{n}", 1, "t")] for n in range(20)])

    pins.require([root, CaRef("contacted", 2, "new")])
    revocation = CaRef("region", 6, is_revoked=True)
    zone = [revocation, CaRef("zone", 0, "z"), CaRef("site", 1, "s")]
    pins.learn_descendants([root], [[CaRef("reported", 2, "new")], zone])

    assert {path[-1] for path in pins.domains} >= {"region", "contacted", "reported", "zone", "site"}
    assert len(pins.domains) == 8


@pytest.mark.parametrize("is_thief_first", [True, False])
def test_an_unrevoked_thief_displaces_only_its_own_reports(
    monkeypatch: pytest.MonkeyPatch, is_thief_first: bool
) -> None:
    monkeypatch.setattr("souverix.trust.ca_pins.MAX_REPORTED_PINS", 12)
    monkeypatch.setattr("souverix.trust.ca_pins.MAX_PINS", 24)
    pins, (root, region, stolen) = CaPins(), parse_chain("g0 r5 t3")
    invented = [[region, stolen, CaRef(f"false-{n}", 1, "t")] for n in range(100)]
    honest = [[region, CaRef("sibling", 2, "new")], [CaRef("east", 1, "e"), CaRef("far", 2, "new")]]

    pins.learn_descendants([root], invented + honest if is_thief_first else honest + invented)

    assert len(pins.domains) == 12
    for *ancestors, ca in honest:
        assert not pins.accepts([root, *ancestors, CaRef(ca.domain, 1, "replaced")])


def certify_zone_key(parent: IssuingCa, domain: str, generation: int) -> IssuingCa:
    certificate = parent.issue_ca(ZONE.key.public_key(), domain, NOW, generation=generation)
    return IssuingCa(ZONE.key, (certificate, *parent.certificates))


def contact(ca: IssuingCa, pins: CaPins, previous: IssuingCa | None = None) -> None:
    key, servers = new_tls_key().public_key(), ServerNames([], [ZONE_ADDRESS])
    leaf = ca.issue(key, Kind.CONTROLLER, "site", NOW, servers=servers)
    chain = [to_der(certificate) for certificate in (leaf, *ca.intermediates)]
    anchor = build_anchor(previous.certificates) if previous else None
    verify_server(chain, ROOT.certificates, ZONE_ADDRESS, pins, anchor)


def test_a_thief_cannot_fake_a_move_to_a_child_of_the_former_domain() -> None:
    moved = certify_zone_key(REBUILT, "moved", 1)
    with pytest.raises(CertificateRejected, match="was the controller"):
        contact(certify_zone_key(ZONE, "alias", 2), CaPins(), previous=moved)


def test_other_domains_cannot_supersede_the_key_of_a_moved_site() -> None:
    pins, moved = CaPins(), certify_zone_key(REBUILT, "moved", 1)
    contact(ZONE, pins)
    contact(moved, pins)

    for ca in (ZONE, certify_zone_key(create_child_ca(REBUILT, "thief", NOW), "moved", 9)):
        pins.revoke(get_ca_refs(ca.certificates))

    contact(moved, pins)


def test_the_error_distinguishes_a_revocation_from_a_replacement() -> None:
    pins = CaPins()
    for ca, status in (
        (CaRef("region", 6, is_revoked=True), "has been revoked"),
        (CaRef("region", 8, "R"), "has been replaced"),
    ):
        pins.learn_descendants(parse_chain("g0"), [[ca]])
        for chain in ("g0 r5", "g0 r5 t99"):
            with pytest.raises(CertificateRejected, match=status):
                pins.require(parse_chain(chain))
