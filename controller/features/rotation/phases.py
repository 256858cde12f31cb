"""The CA rotation state machine, as pure functions on a domain's `certificate_authority` record.

Invariant: the first certificate in the record is the active CA. A rotation from CA A to CA B proceeds as follows:

    start     PREPARING     [A]
    sign      PREPARING     [A, B]   B is distributed but issues nothing.
    switch    SWITCHING     [B, A]   Certificates issued by A are replaced.
    finish    FINISHED      [B]      A is withdrawn.

Rolling back from SWITCHING restores [A, B], and finishing the rollback withdraws B. If A is compromised, it is
withdrawn at the start and cannot be rolled back to. A root rotation uses the same phases, with B being a certificate
for A's key that is signed by the new root. The state machine is specific to Souverix.
"""

import enum
from collections.abc import Sequence
from copy import deepcopy
from typing import Final

from cryptography import x509

from controller.fleet.skew.enums import OpenEnum
from controller.fleet.state_view import timestamp
from controller.fleet.trust import MAX_CAS, MAX_WITHDRAWN, DomainTrust, withdraw_compromised
from federation.errors import VersionSkew, WrongState
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.state_machine import Transition, Transitions
from souverix.trust.certificates import MAX_ROOTS, compute_certificate_key_hash, find_issuer, to_der
from souverix.trust.root_ca_rotation import MAX_ROTATIONS
from souverix.v1 import rotation_pb2


class RotationPhase(OpenEnum):
    """The phase of a rotation. Values match the protobuf enum `RotationPhase`."""

    PREPARING = rotation_pb2.ROTATION_PHASE_PREPARING
    SWITCHING = rotation_pb2.ROTATION_PHASE_SWITCHING
    ROLLING_BACK = rotation_pb2.ROTATION_PHASE_ROLLING_BACK
    FINISHED = rotation_pb2.ROTATION_PHASE_FINISHED
    ROLLED_BACK = rotation_pb2.ROTATION_PHASE_ROLLED_BACK


class RotationStep(enum.IntEnum):
    """An operator action that advances a rotation. Values match the protobuf enum `RotationStep`."""

    SWITCH = rotation_pb2.ROTATION_STEP_SWITCH
    FINISH = rotation_pb2.ROTATION_STEP_FINISH
    ROLL_BACK = rotation_pb2.ROTATION_STEP_ROLL_BACK


TRANSITIONS: Final[Transitions[RotationPhase, RotationStep]] = {
    (RotationPhase.PREPARING, RotationStep.SWITCH): Transition(RotationPhase.SWITCHING, "all members trust the new CA"),
    (RotationPhase.PREPARING, RotationStep.ROLL_BACK): Transition(
        RotationPhase.ROLLED_BACK, "the new CA is not in use yet"
    ),
    (RotationPhase.SWITCHING, RotationStep.FINISH): Transition(
        RotationPhase.FINISHED, "the old CA is no longer in use"
    ),
    (RotationPhase.SWITCHING, RotationStep.ROLL_BACK): Transition(
        RotationPhase.ROLLING_BACK, "members that use the new CA must switch back"
    ),
    (RotationPhase.ROLLING_BACK, RotationStep.FINISH): Transition(
        RotationPhase.ROLLED_BACK, "the new CA is no longer in use"
    ),
}


def start_ca_rotation(
    trust: DomainTrust, rotation_id: str, now_ms: int, compromised_ms: int | None
) -> CertificateAuthority:
    """Returns the CA record that starts a rotation of a domain's CA.

    Args:
        trust: The domain's current CAs.
        rotation_id: The ID of the new rotation.
        now_ms: The start time, in milliseconds since the epoch.
        compromised_ms: When the CA key was compromised, or None for a planned rotation. A compromise withdraws
            the current CAs immediately and supersedes any rotation in progress.

    Raises:
        WrongState: If a planned rotation is requested while another rotation is in progress.
    """
    record = _init_rotation(trust, rotation_id, now_ms, compromised_ms)
    if compromised_ms is not None:
        withdraw_compromised(record, trust, trust.certificates, compromised_ms)
    return record


def start_root_rotation(
    trust: DomainTrust,
    rotation_id: str,
    now_ms: int,
    compromised_ms: int | None,
    roots: Sequence[x509.Certificate],
    new_root: rotation_pb2.NewRoot,
) -> CertificateAuthority:
    """Returns the CA record that starts a rotation from `roots` to `new_root`.

    The other arguments are as for `start_ca_rotation`. Raises `WrongState` if another rotation is in progress, or if
    the root domain's CA is compromised.
    """
    if any(map(trust.is_withdrawn, trust.certificates)):
        raise WrongState(
            f"rotate the compromised CA of {trust.record.domain} first; otherwise the new root would certify its key"
        )
    record = _init_rotation(trust, rotation_id, now_ms, compromised_ms)
    record.rotation.replaces_root = record.rotation.signed = True
    record.certificates.append(new_root.ca_certificate)
    record.roots[:] = [*map(to_der, roots[: MAX_ROOTS - 1]), new_root.rotation.next]
    record.controller_rotations.append(new_root.rotation)
    del record.controller_rotations[:-MAX_ROTATIONS]
    if compromised_ms is None:
        record.rotations.append(new_root.rotation)
        del record.rotations[:-MAX_ROTATIONS]
    else:
        # The attacker could also sign a rotation with the old root, so clients get none, and must receive the new
        # root out of band.
        del record.rotations[:]
        withdraw_compromised(record, trust, roots, compromised_ms)
    return record


def add_signed_ca(trust: DomainTrust, certificate: x509.Certificate) -> CertificateAuthority:
    """Returns the CA record with the new CA's certificate added.

    Raises `WrongState` if no signature is pending or the key has been used before.
    """
    if not trust.awaits_signature:
        raise WrongState(f"domain {trust.record.domain} has no new CA awaiting a signature")
    if compute_certificate_key_hash(certificate) in (
        *map(compute_certificate_key_hash, trust.certificates),
        *trust.withdrawn,
    ):
        raise WrongState(f"this key has already been used by a CA of domain {trust.record.domain}")
    record = deepcopy(trust.record)
    record.certificates.append(to_der(certificate))
    record.rotation.signed = True
    return record


def is_step_allowed(trust: DomainTrust, step: RotationStep) -> bool:
    """Returns whether a rotation is in progress and its current phase allows `step`."""
    return trust.is_rotating and (RotationPhase(trust.rotation.phase), step) in TRANSITIONS


def apply_step(trust: DomainTrust, step: RotationStep, now_ms: int) -> CertificateAuthority:
    """Returns the CA record after applying `step`. Raises `WrongState` if the step is not allowed."""
    rotation, domain = trust.rotation, trust.record.domain
    if not trust.is_rotating:
        raise WrongState(
            f"no CA rotation is in progress for {domain}; start one with: souverixctl pki rotation start {domain}"
        )
    phase = RotationPhase(rotation.phase)
    transition = TRANSITIONS.get((phase, step))
    if transition is None:
        steps = " or ".join(
            _format_enum(allowed_step) for from_phase, allowed_step in TRANSITIONS if from_phase is phase
        )
        if not steps:
            raise VersionSkew(f"the CA rotation for {domain} is in a phase that needs a newer controller")
        raise WrongState(f"the CA rotation for {domain} is {_format_enum(phase)}; the next step must be {steps}")
    if step == RotationStep.ROLL_BACK and rotation.HasField("compromise_time"):
        raise WrongState(f"cannot roll back: the old key of {domain} is compromised")
    if step == RotationStep.SWITCH and not rotation.signed:
        raise WrongState(f"the new CA for {domain} has not been signed yet")
    record, certificates = deepcopy(trust.record), list(trust.record.certificates)
    record.rotation.phase = transition.to  # type: ignore[assignment]
    if transition.to == RotationPhase.SWITCHING:
        record.certificates[:] = certificates[-1:] + certificates[:-1]
    elif transition.to == RotationPhase.ROLLING_BACK:
        record.certificates[:] = certificates[1:] + certificates[:1]
    else:
        _finish_rotation(record, trust, now_ms)
    return record


def outgoing_certificates(trust: DomainTrust) -> list[x509.Certificate]:
    """Returns the CAs and roots whose keys would be withdrawn if the rotation ended in its current phase."""
    retained_keys = set(map(compute_certificate_key_hash, _get_retained_certificates(trust)))
    return [
        cert for cert in (*trust.certificates, *trust.roots) if compute_certificate_key_hash(cert) not in retained_keys
    ]


def _format_enum(member: enum.Enum) -> str:
    return member.name.lower().replace("_", " ")


def _init_rotation(
    trust: DomainTrust, rotation_id: str, now_ms: int, compromised_ms: int | None
) -> CertificateAuthority:
    domain = trust.record.domain
    if trust.is_rotating and compromised_ms is None:
        raise WrongState(
            f"a CA rotation is already in progress for {domain}; finish it or roll it back first (see "
            f"`souverixctl get rotation {domain}`)"
        )
    record = deepcopy(trust.record)
    record.certificates[:] = map(to_der, trust.certificates[: MAX_CAS - 1])
    record.rotation.CopyFrom(
        rotation_pb2.RotationState(
            id=rotation_id, phase=rotation_pb2.ROTATION_PHASE_PREPARING, start_time=timestamp(now_ms)
        )
    )
    if compromised_ms is not None:
        record.rotation.compromise_time.FromMilliseconds(compromised_ms)
    return record


def _get_retained_certificates(trust: DomainTrust) -> list[x509.Certificate]:
    """Returns the CAs, followed by the roots, that would remain if the rotation ended in its current phase."""
    certificates = trust.certificates
    if trust.rotation.phase == rotation_pb2.ROTATION_PHASE_SWITCHING:
        certificates = certificates[:1]
    elif trust.rotation.signed:
        certificates = certificates[:-1]
    issuers = {find_issuer(cert, trust.roots) for cert in certificates}
    return [*certificates, *(root for root in trust.roots if root in issuers)]


def _finish_rotation(record: CertificateAuthority, trust: DomainTrust, now_ms: int) -> None:
    """Removes the outgoing CAs and roots from the record, and marks them as withdrawn."""
    retained_certificates = _get_retained_certificates(trust)
    record.certificates[:] = [to_der(cert) for cert in trust.certificates if cert in retained_certificates]
    record.roots[:] = [to_der(root) for root in trust.roots if root in retained_certificates]
    for rotations in (record.rotations, record.controller_rotations):
        while rotations and rotations[-1].next not in record.roots:
            del rotations[-1]
    for certificate in outgoing_certificates(trust):
        if not trust.is_withdrawn(certificate):
            record.withdrawn.add(certificate=to_der(certificate))
    for withdrawal in record.withdrawn:
        if not withdrawal.HasField("withdraw_time"):
            withdrawal.withdraw_time.FromMilliseconds(now_ms)
    del record.withdrawn[:-MAX_WITHDRAWN]
