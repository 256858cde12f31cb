"""Enrolls nodes by their TPMs. `controller/fleet/enrollment/tpm_admission.py` decides; this module writes."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Sequence
from functools import partial

import grpc
from google.protobuf.duration_pb2 import Duration

from controller.auth.active_calls import ClientRejected
from controller.auth.bound_keys import KeyNotBound
from controller.auth.client_identity import CertificateAuthenticator
from controller.errors.exceptions import ServiceError
from controller.features.enrollment.attempts import RANDOM_BYTES, Attempts, Nonces
from controller.features.enrollment.postponing import check_authority_known, check_can_create_nodes
from controller.features.enrollment.renewal import ISSUES_PER_S, check_not_superseded
from controller.features.enrollment.token_validity import check_not_lapsed
from controller.features.enrollment.tpm_proofs import Claim
from controller.fleet.attestation.bindings import binding_if_active, read_binding_record
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import (
    EnrollmentIndex,
    Record,
    select_queue,
    tpm_enrollment_subject,
)
from controller.fleet.enrollment.errors import EnrollmentRejected, QueueFull
from controller.fleet.enrollment.hardware import find_listing, find_manufacturer
from controller.fleet.enrollment.stages import EnrollmentStage, stage_at
from controller.fleet.enrollment.tpm_admission import (
    TpmAdmission,
    TpmAdmissionContext,
    TpmAdmissionDecision,
    TpmApplicant,
)
from controller.fleet.facts import Facts, exists, find_node_home, resource_name
from controller.nodelink.agent_keys import draft_key_release, pinned_key
from controller.nodelink.links import Links
from controller.pki.issuing import Issuer
from controller.replica.node_rules import draft_enrolled_node
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ENROLLMENT, JOIN_TOKEN, LINK_STATE, TPM_BINDING
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.formatting import enum_field_name
from souverix.trust.certificates import identity_of, parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import Ed25519Verifier, is_signed_by_tls_key, public_key_hash
from souverix.trust.renewal import NONCE_BYTES, tpm_claim_message
from souverix.v1 import audit_pb2, tpm_pb2

#: How long a challenge is valid. A slow TPM takes minutes to derive an RSA endorsement key.
CHALLENGE_LIFE_MS = 600_000

#: When a waiting TPM should ask again, in seconds: at first, and at last. Each request is a whole proof, so the
#: pause is a tenth of the time that it has waited.
FIRST_RETRY_S, LAST_RETRY_S = 2, 60

#: How often one TPM's enrollment may change in a row: enough for some power cuts during a repair. The log keeps each.
CHANGES_BURST = 10


class TpmEnrollments(ServicePart):
    """The enrollments by TPM of one replica."""

    def __init__(
        self,
        replica: Replica,
        issuer: Issuer,
        authenticator: CertificateAuthenticator,
        waiting: Callable[[], EnrollmentIndex],
        links: Links,
    ) -> None:
        super().__init__(replica)
        self._issuer = issuer
        self._authenticator = authenticator
        self._open_counts = waiting
        self._links = links
        self._is_open = replica.config.agents.enrollment == "open"
        self._nonces = Nonces(os.urandom(NONCE_BYTES), CHALLENGE_LIFE_MS)
        self._challenge_key = os.urandom(NONCE_BYTES)
        self._changes = Attempts(ISSUES_PER_S, CHANGES_BURST)

    def begin(self, claim: bytes) -> join_pb2.BeginTpmEnrollmentResponse:
        """Returns a challenge. Raises `EnrollmentRejected`, `InvalidWrite`, and `JournalClosed` on a standby."""
        self._replica.require_leader()
        nonce = self._nonces.issue(os.urandom(RANDOM_BYTES), wall_clock_ms())
        credentials = Claim(claim).credentials(self._challenge_key, nonce)
        return join_pb2.BeginTpmEnrollmentResponse(nonce=nonce, credentials=credentials)

    async def enroll(
        self, request: join_pb2.EnrollByTpmRequest, source: str
    ) -> join_pb2.EnrollByTpmResponse:
        """Verifies a proof, and binds its keys or lets it wait.

        Raises `EnrollmentRejected`, `ClientRejected`, `ServiceError`, and the errors of issuer and journal.
        """
        journal, claim = self._replica.journal(), Claim(request.claim)
        applicant = self._proved(claim, request, source)
        record = self._decide(self._state, applicant, wall_clock_ms()).record
        if self._needs_certificate(record) or record != self._recorded(self._state, record):
            decide = partial(self._draft, applicant=applicant, claim=claim)
            record = (await self._issuer.submit(journal.submit, decide)).value
        if record.certificate:
            return join_pb2.EnrollByTpmResponse(
                issued=self._issuer.answer(parse_der(record.certificate))
            )
        return join_pb2.EnrollByTpmResponse(pending=self._pending(record))

    def _proved(
        self, claim: Claim, request: join_pb2.EnrollByTpmRequest, source: str
    ) -> TpmApplicant:
        try:
            self._nonces.check(request.nonce, wall_clock_ms())
        except EnrollmentRejected as error:
            raise ServiceError(
                grpc.StatusCode.UNAVAILABLE,
                "TPM_CHALLENGE_UNKNOWN",
                "the challenge was not given out here, was used, or is too old; begin the enrollment anew",
            ) from error
        claim.verify(self._challenge_key, request)
        self._nonces.use(request.nonce, wall_clock_ms())
        said = claim.message
        if said.token:
            check_not_lapsed(self._replica, said.token)
        manufacturers = {}
        for key, offered in zip(claim.endorsement_keys, said.endorsement_keys, strict=True):
            entry = find_listing(self._state, self._own_domain, key.fingerprint)
            domain = entry.domain if entry is not None else self._own_domain
            manufacturers[key.fingerprint] = find_manufacturer(
                self._state, domain, offered.certificate, key.key, wall_clock_ms()
            )
        return TpmApplicant(
            manufacturers,
            said.attestation_key,
            claim.tls_key.point,
            claim.secrets_key.point,
            said.node,
            self._has_agent_key(said, request) or self._has_certificate(said, request),
            tokens.parse_token(said.token) if said.token else None,
            source,
            said.run,
        )

    def _has_agent_key(self, said: join_pb2.TpmClaim, request: join_pb2.EnrollByTpmRequest) -> bool:
        home = find_node_home(self._state, f"nodes/{said.node}", self._own_domain)
        pinned = pinned_key(self._state, home.domain, said.node) if home is not None else b""
        message = tpm_claim_message(request.nonce, request.claim)
        return bool(pinned) and Ed25519Verifier().verify(pinned, message, request.agent_signature)

    def _has_certificate(
        self, said: join_pb2.TpmClaim, request: join_pb2.EnrollByTpmRequest
    ) -> bool:
        """Tells whether the machine has the key of a certificate that the node has, or had until it was bound."""
        if not said.certificate:
            return False
        client = None
        try:
            client = self._authenticator.of_presented(said.certificate, self._issuer.recovery)
            check_not_superseded(self._state, client)
        except KeyNotBound as refusal:
            if binding_if_active(read_binding_record(self._state, said.node, self._own_domain)):
                client = refusal.client
        except (ClientRejected, EnrollmentRejected):
            return False  # A list or a token may admit the machine without it.
        return (
            client is not None
            and (client.principal, client.domain) == (f"node:{said.node}", self._own_domain)
            and is_signed_by_tls_key(
                parse_der(said.certificate).public_key(),
                tpm_claim_message(request.nonce, request.claim),
                request.certificate_signature,
            )
        )

    def _decide(self, facts: Facts, applicant: TpmApplicant, now_ms: int) -> TpmAdmissionDecision:
        """Returns the verdict, if there is room and authority for it."""
        check_authority_known(self._replica)
        lists_node = partial(self._open_counts().is_listed, self._own_domain)
        site = TpmAdmissionContext(
            self._own_domain, self._replica.revocations, self._is_open, lists_node, self._is_heard
        )
        verdict = TpmAdmission(facts, site, applicant, now_ms).verdict()
        record = verdict.record
        if record.stage == int(EnrollmentStage.PENDING):
            earlier, queue = self._recorded(facts, record), select_queue(record)
            has_place = (
                earlier
                and stage_at(earlier, now_ms) is EnrollmentStage.PENDING
                and select_queue(earlier) == queue
            )
            if (
                not has_place
                and self._open_counts().pending(self._own_domain, now_ms, queue) >= queue.limit
            ):
                raise QueueFull(
                    f"{queue.limit} {queue.members} wait for approval in domain {self._own_domain} already; decide "
                    f"about them, or list the endorsement key {record.tpm.endorsement_key}",
                    domain=self._own_domain,
                )
        elif not exists(facts, verdict.domain, f"nodes/{record.tpm.node}"):
            check_can_create_nodes(self._replica)
        return verdict

    def _is_heard(self, node: str, after_ms: int, runs: Sequence[str]) -> bool:
        link = self._links.get(node)
        if link is not None:
            heard_ms = wall_clock_ms() - (time.monotonic() - link.last_frame_s) * 1000
            return link.run not in runs and heard_ms > after_ms
        home = find_node_home(self._state, f"nodes/{node}", self._own_domain)
        last = None if home is None else LINK_STATE.read(self._state, home.domain, f"nodes/{node}")
        return (
            last is not None
            and last.run not in runs
            and last.last_seen_time.ToMilliseconds() > after_ms
        )

    def _recorded(self, facts: Facts, record: Record) -> Record | None:
        return ENROLLMENT.read(
            facts, self._own_domain, tpm_enrollment_subject(record.tpm.endorsement_key)
        )

    def _needs_certificate(self, record: Record) -> bool:
        """A machine whose reply was lost gets the same certificate again, while that serves."""
        if not record.certificate:
            return record.stage == int(EnrollmentStage.ISSUED)
        leaf = parse_der(record.certificate)
        is_valid = leaf.not_valid_before_utc <= self._issuer.now() < leaf.not_valid_after_utc
        return (
            not is_valid
            or identity_of(leaf).domain != self._own_domain
            or self._issuer.has_replaced(leaf)
        )

    def _check_rate(self, record: Record) -> None:
        if wait_s := self._changes.wait_s(record.tpm.endorsement_key, time.monotonic()):
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ENROLLMENT_ATTEMPTS_EXCEEDED",
                f"this TPM has enrolled {CHANGES_BURST} times in a row; the next time in {wait_s:.0f} s",
                retry_after_ms=int(wait_s * 1000) + 1,
            )

    def _draft(self, proposal: Proposal, applicant: TpmApplicant, claim: Claim) -> Record:
        """Decides again, since other commits may have come between, and writes all in one commit."""
        verdict = self._decide(proposal, applicant, proposal.wall_ms)
        record, domain, key = verdict.record, self._own_domain, claim.tls_key.p256_key
        self._check_rate(record)
        if self._needs_certificate(record):
            record.certificate = to_der(self._issuer.issue(key, Kind.NODE, record.tpm.node))
            record.key_hash = public_key_hash(key)
        self._changes.note(record.tpm.endorsement_key, time.monotonic())
        principal = f"tpm:{record.tpm.endorsement_key[:16]}"
        if verdict.token is not None and applicant.token is not None:
            proposal.write(
                domain, applicant.token.subject, JOIN_TOKEN, verdict.token, principal=principal
            )
        if verdict.binding is not None:
            context = WriteContext(proposal, principal, False)
            _draft_binding(context, verdict, verdict.binding, applicant)
        if record != self._recorded(proposal, record):
            subject = tpm_enrollment_subject(record.tpm.endorsement_key)
            proposal.write(domain, subject, ENROLLMENT, record, principal=principal)
            action = "certificate.enrolled" if record.certificate else "enrollment.requested"
            if record.tpm.case == tpm_pb2.TPM_CASE_CLONE and not record.certificate:
                action = "enrollment.clone_detected"
            entry = _audit_of(
                record, action, resource_name(domain, subject), principal, applicant.source
            )
            write_audit(proposal, entry, domain=domain)
        return record

    def _pending(self, record: Record) -> join_pb2.EnrollmentPending:
        """Raises `EnrollmentRejected` for a clone."""
        tpm = record.tpm
        if tpm.case == tpm_pb2.TPM_CASE_CLONE:
            raise EnrollmentRejected(
                "TPM_CLONE",
                f"this machine has a copy of the disk of {tpm.node}, which runs elsewhere with its own TPM; delete "
                "the state directory here, and enroll this machine under a name of its own",
                subject=f"nodes/{tpm.node}",
            )
        waited_s = wall_clock_ms() // 1000 - record.request_time.seconds
        name = f"{self._own_domain}/{tpm_enrollment_subject(tpm.endorsement_key).partition('/')[2]}"
        return join_pb2.EnrollmentPending(
            retry_after=Duration(seconds=min(max(waited_s // 10, FIRST_RETRY_S), LAST_RETRY_S)),
            expire_time=record.expire_time,
            message=f"TPM {tpm.endorsement_key[:16]} waits for approval as {tpm.node}, because {tpm.wait_reason}. "
            f"An administrator approves it with: souverixctl pki approve {name}",
        )


def _draft_binding(
    context: WriteContext,
    verdict: TpmAdmissionDecision,
    binding: tpm_pb2.TpmBinding,
    applicant: TpmApplicant,
) -> None:
    """Binds the keys. Creates the node, or gives up the agent's key if the machine does not have it."""
    proposal, domain, subject = context.proposal, verdict.domain, f"nodes/{verdict.record.tpm.node}"
    if not exists(proposal, domain, subject):
        draft_enrolled_node(
            proposal, context.principal, domain, verdict.record.tpm.node, verdict.node_spec
        )
    elif not applicant.has_disk:
        draft_key_release(
            context, domain, subject, "the node has enrolled by a TPM, with another disk"
        )
    context.write(domain, subject, TPM_BINDING, binding)
    entry = _audit_of(
        verdict.record,
        "node.tpm_bound",
        resource_name(domain, subject),
        context.principal,
        applicant.source,
    )
    write_audit(proposal, entry, domain=domain)


def _audit_of(
    record: Record, action: str, resource: str, principal: str, source: str
) -> audit_pb2.AuditRecord:
    details = {
        "bearer": f"node:{record.tpm.node}",
        "endorsement_key": record.tpm.endorsement_key,
        "case": enum_field_name(record.tpm, "case").lower(),
    }
    if record.certificate:
        details["fingerprint"] = hashlib.sha256(record.certificate).hexdigest()
    return audit_pb2.AuditRecord(
        principal=principal,
        action=action,
        resource=resource,
        source=source,
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details=details,
    )
