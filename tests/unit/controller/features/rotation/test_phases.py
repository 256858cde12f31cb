"""Tests that, after any sequence of rotation steps, a domain has a CA and withdrawn CAs stay withdrawn."""

import contextlib
from datetime import UTC, datetime

from hypothesis import given
from hypothesis import strategies as st

from controller.features.rotation import phases
from controller.features.rotation.phases import RotationPhase, RotationStep
from controller.fleet.trust import MAX_CAS, DomainTrust
from federation.errors import WrongState
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import compute_certificate_key_hash, find_issuer, to_der
from souverix.trust.keys import new_tls_key
from souverix.trust.root_ca_rotation import find_reachable_roots, sign_rotation
from souverix.v1.rotation_pb2 import NewRoot
from tests.support.builders.certificates import create_child_ca

NOW = datetime.now(UTC)
ACTIONS = [*RotationStep, "authority", "stolen authority", "root", "stolen root", "sign"]


def a_root() -> IssuingCa:
    return new_root(new_tls_key(), "fleet.example", "global", NOW)


class RootDomain:
    """The record of the root's domain, and the keys of all its roots."""

    def __init__(self) -> None:
        self.roots = [a_root()]
        first = to_der(create_child_ca(self.roots[0], "global", NOW).certificate)
        self.trust = DomainTrust.parse(CertificateAuthority(domain="global", certificates=[first]))

    def do(self, action: RotationStep | str) -> None:
        trust, stolen_ms = self.trust, 1 if str(action).startswith("stolen") else None
        present = trust.roots or (self.roots[0].certificate,)
        signer = next(authority for authority in self.roots[::-1] if authority.certificate in present)
        if isinstance(action, RotationStep):
            record = phases.apply_step(trust, action, 2)
        elif action == "sign":
            record = phases.add_signed_ca(trust, create_child_ca(signer, "global", NOW).certificate)
        elif action.endswith("authority"):
            record = phases.start_ca_rotation(trust, "id", 2, stolen_ms)
        else:
            root, like = a_root(), trust.certificates[0]
            new = NewRoot(
                rotation=sign_rotation(signer, root.certificate),
                ca_certificate=to_der(root.issue_successor(like.public_key(), like, NOW)),
            )
            record = phases.start_root_rotation(trust, "id", 2, stolen_ms, present, new)
            self.roots.append(root)
        self.trust = DomainTrust.parse(record)


@given(st.lists(st.sampled_from(ACTIONS), max_size=14))
def test_no_sequence_of_steps_leaves_a_domain_without_a_ca(actions: list[RotationStep | str]) -> None:
    domain, has_lost_a_root = RootDomain(), False
    for action in actions:
        before = domain.trust
        with contextlib.suppress(WrongState):
            domain.do(action)
            has_lost_a_root |= action == "stolen root"
        trust = domain.trust
        assert 0 < len(trust.certificates) <= MAX_CAS
        assert before.withdrawn.keys() <= trust.withdrawn.keys()
        known = {*map(compute_certificate_key_hash, (*trust.certificates, *trust.roots)), *trust.withdrawn}
        assert set(map(compute_certificate_key_hash, before.certificates)) <= known
        if trust.roots:
            assert find_issuer(trust.certificates[0], trust.roots)
        if not trust.is_rotating:
            assert not any(map(trust.is_withdrawn, (*trust.certificates, *trust.roots)))
        if not has_lost_a_root:
            first = [domain.roots[0].certificate]
            assert set(trust.roots) <= find_reachable_roots(first, trust.record.rotations)


def test_a_rollback_after_the_switch_withdraws_the_new_root_and_its_rotation() -> None:
    domain = RootDomain()
    before = domain.trust.certificates
    for action in ("root", RotationStep.SWITCH, RotationStep.ROLL_BACK, RotationStep.FINISH):
        domain.do(action)
    old, new = (root.certificate for root in domain.roots)
    trust = domain.trust
    assert RotationPhase(trust.rotation.phase) is RotationPhase.ROLLED_BACK
    assert (trust.certificates, trust.roots, list(trust.record.rotations)) == (before, (old,), [])
    assert list(trust.withdrawn) == [compute_certificate_key_hash(new)]


def test_compromised_root_signs_no_rotation() -> None:
    domain = RootDomain()
    for action in ("root", RotationStep.SWITCH, RotationStep.FINISH, "stolen root"):
        domain.do(action)
    assert not domain.trust.record.rotations
    assert domain.trust.is_withdrawn(domain.roots[1].certificate)
