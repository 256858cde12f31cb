"""A machine follows only move notices signed by its own domain's CA."""

from datetime import UTC, datetime, timedelta

import pytest

from souverix.agent.v1.join_pb2 import MoveNotice
from souverix.trust.ca import CA_LIFETIME, IssuingCa, new_root
from souverix.trust.ca_pins import CaPins
from souverix.trust.keys import new_tls_key
from souverix.trust.moves import apply_move_notices, sign_notice
from tests.support.builders.certificates import create_child_ca

NOW = datetime.now(UTC)
ROOT = new_root(new_tls_key(), "fleet.example", "global", NOW)
GLOBAL = create_child_ca(ROOT, "global", NOW)
A, B = (create_child_ca(GLOBAL, region, NOW) for region in "ab")
ZONE = create_child_ca(A, "zone", NOW)
MOVED = ("global", "b", "zone-b")


def follow(*notices: MoveNotice, since: datetime = NOW) -> tuple[str, ...]:
    return apply_move_notices(ZONE.path, notices, [ROOT.certificate], since, CaPins())


def test_a_machine_follows_two_moves_that_it_has_missed() -> None:
    second = sign_notice(create_child_ca(B, "zone-b", NOW), ("global", "zone-c"))
    assert follow(sign_notice(ZONE, MOVED)) == MOVED
    assert follow(sign_notice(ZONE, MOVED), second) == ("global", "zone-c")
    assert follow(second) == ZONE.path


def stranger() -> IssuingCa:
    """Returns a CA with the zone's path, under another root."""
    authority = new_root(new_tls_key(), "fleet.example", "global", NOW)
    for domain in ZONE.path:
        authority = create_child_ca(authority, domain, NOW)
    return authority


@pytest.mark.parametrize(
    "signer",
    [A, B, create_child_ca(B, "zone", NOW), stranger()],
    ids=["the old region", "the new region", "a namesake", "another federation"],
)
def test_other_signers_cannot_move_a_machine(signer: IssuingCa) -> None:
    assert follow(sign_notice(signer, MOVED)) == ZONE.path


def test_notice_cannot_be_redirected_to_another_successor() -> None:
    notice = sign_notice(ZONE, MOVED)
    notice.path[-1] = "other"
    assert follow(notice, MoveNotice(), MoveNotice(certificates=[b"none"])) == ZONE.path


def test_ca_that_expired_before_the_machine_certificate_was_issued_is_not_trusted() -> None:
    later = NOW + CA_LIFETIME + timedelta(days=1)
    assert follow(sign_notice(ZONE, MOVED), since=later) == ZONE.path
