"""The phases of a rotation, as changes of the fact `certificate_authority`. No I/O; times are arguments.

The first certificate of the fact is the one in use. So the new one is the last while it is prepared or rolled back, and
the first from the switch on. A new root signs the present key of the root domain's authority, so that its rotation is
one of that authority's certificate.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from copy import deepcopy
from typing import Final

from cryptography import x509

from controller.fleet.facts import timestamp
from controller.fleet.trust import MAX_CAS, MAX_WITHDRAWN, DomainTrust
from federation.errors import WrongState
from souverix.internal.v1.facts_pb2 import CertificateAuthority
from souverix.state_machine import Transition, Transitions
from souverix.trust.certificates import MAX_ROOTS, issuer_among, key_hash_of, to_der
from souverix.trust.succession import MAX_SUCCESSIONS
from souverix.v1 import rotation_pb2


class Phase(enum.IntEnum):
    """The phase of a rotation. Numbers are those of the protocol (`RotationPhase`)."""

    PREPARING = rotation_pb2.ROTATION_PHASE_PREPARING
    SWITCHING = rotation_pb2.ROTATION_PHASE_SWITCHING
    ROLLING_BACK = rotation_pb2.ROTATION_PHASE_ROLLING_BACK
    FINISHED = rotation_pb2.ROTATION_PHASE_FINISHED
    ROLLED_BACK = rotation_pb2.ROTATION_PHASE_ROLLED_BACK


class Step(enum.IntEnum):
    """What an operator does. Numbers are those of the protocol (`RotationStep`)."""

    SWITCH = rotation_pb2.ROTATION_STEP_SWITCH
    FINISH = rotation_pb2.ROTATION_STEP_FINISH
    ROLL_BACK = rotation_pb2.ROTATION_STEP_ROLL_BACK


TRANSITIONS: Final[Transitions[Phase, Step]] = {
    (Phase.PREPARING, Step.SWITCH): Transition(Phase.SWITCHING, "everybody knows the new one"),
    (Phase.PREPARING, Step.ROLL_BACK): Transition(Phase.ROLLED_BACK, "nobody uses the new one yet"),
    (Phase.SWITCHING, Step.FINISH): Transition(Phase.FINISHED, "nobody uses the old one any more"),
    (Phase.SWITCHING, Step.ROLL_BACK): Transition(
        Phase.ROLLING_BACK, "some use the new one, and must change back"
    ),
    (Phase.ROLLING_BACK, Step.FINISH): Transition(
        Phase.ROLLED_BACK, "nobody uses the new one any more"
    ),
}


def started(
    trust: DomainTrust, rotation_id: str, now_ms: int, stolen_ms: int | None
) -> CertificateAuthority:
    """Returns the fact at the start of a rotation of the authority. Raises `WrongState`."""
    fact = _begun(trust, rotation_id, now_ms, stolen_ms)
    if stolen_ms is not None:
        _withdraw_stolen(fact, trust, trust.certificates, stolen_ms)
    return fact


def started_for_root(
    trust: DomainTrust,
    rotation_id: str,
    now_ms: int,
    stolen_ms: int | None,
    roots: Sequence[x509.Certificate],
    new_root: rotation_pb2.NewRoot,
) -> CertificateAuthority:
    """Returns the fact at the start of a rotation of the present `roots`. Raises `WrongState`."""
    if any(map(trust.is_withdrawn, trust.certificates)):
        raise WrongState(
            f"the stolen authority of {trust.fact.domain} must be replaced first; a new root would sign its key"
        )
    fact = _begun(trust, rotation_id, now_ms, stolen_ms)
    fact.rotation.replaces_root = fact.rotation.signed = True
    fact.certificates.append(new_root.ca_certificate)
    fact.roots[:] = [*map(to_der, roots[: MAX_ROOTS - 1]), new_root.succession.next]
    if stolen_ms is None:
        fact.successions.append(new_root.succession)
        del fact.successions[:-MAX_SUCCESSIONS]
    else:
        # The thief can sign a succession, too. So none is published, and nobody learns to rely on one.
        del fact.successions[:]
        _withdraw_stolen(fact, trust, roots, stolen_ms)
    return fact


def signed(trust: DomainTrust, certificate: x509.Certificate) -> CertificateAuthority:
    """Returns the fact with the certificate of the new authority. Raises `WrongState`."""
    if not trust.awaits_signature:
        raise WrongState(f"no new authority of {trust.fact.domain} waits to be signed")
    if key_hash_of(certificate) in (*map(key_hash_of, trust.certificates), *trust.withdrawn):
        raise WrongState(f"an authority of {trust.fact.domain} has had this key already")
    fact = deepcopy(trust.fact)
    fact.certificates.append(to_der(certificate))
    fact.rotation.signed = True
    return fact


def allows(trust: DomainTrust, step: Step) -> bool:
    """Tells whether a rotation runs whose phase has a transition for a step."""
    return trust.is_rotating and (Phase(trust.rotation.phase), step) in TRANSITIONS


def advanced(trust: DomainTrust, step: Step, now_ms: int) -> CertificateAuthority:
    """Returns the fact after a step. Raises `WrongState` if the phase does not allow the step."""
    rotation, domain = trust.rotation, trust.fact.domain
    if not trust.is_rotating:
        raise WrongState(
            f"no rotation of {domain} runs; begin one: souverixctl pki rotation start {domain}"
        )
    phase = Phase(rotation.phase)
    transition = TRANSITIONS.get((phase, step))
    if transition is None:
        steps = " or ".join(_word(each) for at, each in TRANSITIONS if at is phase)
        raise WrongState(f"the rotation of {domain} is {_word(phase)}; it can only {steps}")
    if step == Step.ROLL_BACK and rotation.HasField("compromise_time"):
        raise WrongState(f"the old key of {domain} was stolen; there is no way back to it")
    if step == Step.SWITCH and not rotation.signed:
        raise WrongState(f"the new authority of {domain} has no certificate yet")
    fact, certificates = deepcopy(trust.fact), list(trust.fact.certificates)
    fact.rotation.phase = transition.to  # type: ignore[assignment]
    if transition.to == Phase.SWITCHING:
        fact.certificates[:] = certificates[-1:] + certificates[:-1]
    elif transition.to == Phase.ROLLING_BACK:
        fact.certificates[:] = certificates[1:] + certificates[:1]
    else:
        _end(fact, trust, now_ms)
    return fact


def outgoing(trust: DomainTrust) -> list[x509.Certificate]:
    """Returns the authorities and roots whose keys would be withdrawn if the rotation ended with this phase."""
    kept = set(map(key_hash_of, _kept(trust)))
    return [each for each in (*trust.certificates, *trust.roots) if key_hash_of(each) not in kept]


def _word(member: enum.Enum) -> str:
    return member.name.lower().replace("_", " ")


def _begun(
    trust: DomainTrust, rotation_id: str, now_ms: int, stolen_ms: int | None
) -> CertificateAuthority:
    domain = trust.fact.domain
    if trust.is_rotating and stolen_ms is None:
        raise WrongState(
            f"a rotation of {domain} runs already; finish it or roll it back: souverixctl get rotation {domain}"
        )
    fact = deepcopy(trust.fact)
    fact.certificates[:] = map(to_der, trust.certificates[: MAX_CAS - 1])
    fact.rotation.CopyFrom(
        rotation_pb2.RotationState(
            id=rotation_id,
            phase=rotation_pb2.ROTATION_PHASE_PREPARING,
            start_time=timestamp(now_ms),
        )
    )
    if stolen_ms is not None:
        fact.rotation.compromise_time.FromMilliseconds(stolen_ms)
    return fact


def _withdraw_stolen(
    fact: CertificateAuthority,
    trust: DomainTrust,
    stolen: Sequence[x509.Certificate],
    stolen_ms: int,
) -> None:
    for certificate in stolen:
        if not trust.is_withdrawn(certificate):
            fact.withdrawn.add(certificate=to_der(certificate))
    for each in fact.withdrawn:
        if not each.HasField("withdraw_time"):
            earlier_ms = each.compromise_time.ToMilliseconds() or stolen_ms
            each.compromise_time.FromMilliseconds(min(earlier_ms, stolen_ms))
    del fact.withdrawn[:-MAX_WITHDRAWN]


def _kept(trust: DomainTrust) -> list[x509.Certificate]:
    """Returns the authorities, then the roots, that stay if the rotation ends with this phase."""
    certificates = trust.certificates
    if trust.rotation.phase == rotation_pb2.ROTATION_PHASE_SWITCHING:
        certificates = certificates[:1]
    elif trust.rotation.signed:
        certificates = certificates[:-1]
    issuers = {issuer_among(each, trust.roots) for each in certificates}
    return [*certificates, *(root for root in trust.roots if root in issuers)]


def _end(fact: CertificateAuthority, trust: DomainTrust, now_ms: int) -> None:
    kept = _kept(trust)
    fact.certificates[:] = [to_der(each) for each in trust.certificates if each in kept]
    fact.roots[:] = [to_der(each) for each in trust.roots if each in kept]
    while fact.successions and fact.successions[-1].next not in fact.roots:
        del fact.successions[-1]
    for certificate in outgoing(trust):
        if not trust.is_withdrawn(certificate):
            fact.withdrawn.add(certificate=to_der(certificate))
    for each in fact.withdrawn:
        if not each.HasField("withdraw_time"):
            each.withdraw_time.FromMilliseconds(now_ms)
    del fact.withdrawn[:-MAX_WITHDRAWN]
