"""Performs TPM-based node enrollment. The join rules are in `controller/fleet/enrollment/tpm_join.py`."""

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
from controller.features.enrollment.attempts import RANDOM_BYTES, AttemptLimiter, NonceIssuer
from controller.features.enrollment.preconditions import check_authority_known, check_can_create_nodes
from controller.features.enrollment.renewal import ISSUES_PER_S, check_not_superseded
from controller.features.enrollment.token_validity import check_token_not_invalidated
from controller.features.enrollment.tpm_proofs import ParsedTpmClaim
from controller.fleet.attestation.bindings import binding_if_active, read_binding_record
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import EnrollmentIndex, Record, select_queue, tpm_enrollment_subject
from controller.fleet.enrollment.errors import EnrollmentRejected, QueueFull
from controller.fleet.enrollment.hardware import find_listing, verify_manufacturer
from controller.fleet.enrollment.stages import EnrollmentStage, evaluate_stage
from controller.fleet.enrollment.tpm_join import TpmApplicant, TpmJoinContext, TpmJoinDecision, TpmJoinEvaluator
from controller.fleet.state_view import StateView, exists, find_node_placement, get_resource_name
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
from souverix.tpm.endorsement import parse_intermediates
from souverix.trust.certificates import certificate_identity, parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import Ed25519Verifier, is_signed_by_tls_key, public_key_hash
from souverix.trust.renewal import NONCE_BYTES, tpm_claim_message
from souverix.v1 import audit_pb2, tpm_pb2

#: How long a challenge is valid. A slow TPM takes minutes to derive an RSA endorsement key.
CHALLENGE_LIFETIME_MS = 600_000

#: Minimum and maximum polling interval while awaiting approval, in seconds. Every poll repeats the full proof, so the
#: interval grows to a tenth of the time waited.
MIN_RETRY_S, MAX_RETRY_S = 2, 60

#: Burst limit for changes to one TPM's enrollment, each of which is logged. Allows for several power failures during a
#: repair.
CHANGES_BURST = 10


class TpmEnrollments(ServicePart):
    """Handles TPM enrollment requests."""

    def __init__(
        self,
        replica: Replica,
        issuer: Issuer,
        authenticator: CertificateAuthenticator,
        get_enrollment_index: Callable[[], EnrollmentIndex],
        links: Links,
    ) -> None:
        super().__init__(replica)
        self._issuer = issuer
        self._authenticator = authenticator
        self._enrollment_index = get_enrollment_index
        self._links = links
        self._is_open_enrollment = replica.config.agents.enrollment == "open"
        self._nonces = NonceIssuer(os.urandom(NONCE_BYTES), CHALLENGE_LIFETIME_MS)
        self._challenge_key = os.urandom(NONCE_BYTES)
        self._rate_limiter = AttemptLimiter(ISSUES_PER_S, CHANGES_BURST)

    def create_challenge(self, claim: bytes) -> join_pb2.BeginTpmEnrollmentResponse:
        """Creates a challenge for a TPM claim.

        Raises `EnrollmentRejected` or `InvalidWrite` if the claim is malformed, or `JournalClosed` on a standby.
        """
        self._replica.require_leader()
        nonce = self._nonces.issue(os.urandom(RANDOM_BYTES), wall_clock_ms())
        credentials = ParsedTpmClaim(claim).create_credentials(self._challenge_key, nonce)
        return join_pb2.BeginTpmEnrollmentResponse(nonce=nonce, credentials=credentials)

    async def enroll(self, request: join_pb2.EnrollByTpmRequest, source: str) -> join_pb2.EnrollByTpmResponse:
        """Verifies a TPM proof, then either binds the keys to the node or queues the enrollment for approval.

        Raises `EnrollmentRejected`, `ClientRejected` or `ServiceError` if the request is rejected. Propagates issuer
        and journal errors.
        """
        journal, claim = self._replica.journal(), ParsedTpmClaim(request.claim)
        applicant = self._verify_applicant(claim, request, source)
        record = self._decide(self._state, applicant, wall_clock_ms()).record
        if self._needs_certificate(record) or record != self._read_stored_record(self._state, record):
            decide = partial(self._write_enrollment, applicant=applicant, claim=claim)
            record = (await self._issuer.submit(journal.submit, decide)).value
        if record.certificate:
            return join_pb2.EnrollByTpmResponse(issued=self._issuer.to_message(parse_der(record.certificate)))
        return join_pb2.EnrollByTpmResponse(pending=self._build_pending_response(record))

    def _verify_applicant(
        self, claim: ParsedTpmClaim, request: join_pb2.EnrollByTpmRequest, source: str
    ) -> TpmApplicant:
        """Verifies the TPM proof, and collects the evidence needed for the join decision."""
        try:
            self._nonces.check(request.nonce, wall_clock_ms())
        except EnrollmentRejected as error:
            raise ServiceError(
                grpc.StatusCode.UNAVAILABLE,
                "TPM_CHALLENGE_UNKNOWN",
                "the TPM challenge is unknown, expired or already used; restart the enrollment",
            ) from error
        claim.verify(self._challenge_key, request)
        self._nonces.mark_used(request.nonce, wall_clock_ms())
        message = claim.message
        if message.token:
            check_token_not_invalidated(self._replica, message.token)
        intermediates = parse_intermediates(message.intermediate_certificates)
        manufacturers = {}
        for key, claimed_key in zip(claim.endorsement_keys, message.endorsement_keys, strict=True):
            entry = find_listing(self._state, self._own_domain, key.fingerprint)
            domain = entry.domain if entry is not None else self._own_domain
            manufacturers[key.fingerprint] = verify_manufacturer(
                self._state, domain, claimed_key.certificate, intermediates, key.key, wall_clock_ms()
            )
        return TpmApplicant(
            manufacturers,
            message.attestation_key,
            claim.tls_key.point,
            claim.secrets_key.point,
            message.node,
            self._has_agent_key(message, request) or self._has_certificate(message, request),
            tokens.parse_token(message.token) if message.token else None,
            source,
            message.agent_instance_id,
        )

    def _has_agent_key(self, claim: join_pb2.TpmClaim, request: join_pb2.EnrollByTpmRequest) -> bool:
        """Returns whether the request is signed with the node's pinned agent key."""
        placement = find_node_placement(self._state, f"nodes/{claim.node}", self._own_domain)
        public_key = pinned_key(self._state, placement.domain, claim.node) if placement is not None else b""
        message = tpm_claim_message(request.nonce, request.claim)
        return bool(public_key) and Ed25519Verifier().verify(public_key, message, request.agent_signature)

    def _has_certificate(self, claim: join_pb2.TpmClaim, request: join_pb2.EnrollByTpmRequest) -> bool:
        """Returns whether the machine has proved ownership of the node's current or pre-TPM certificate."""
        if not claim.certificate:
            return False
        client = None
        try:
            client = self._authenticator.authenticate_der(claim.certificate, self._issuer.recovery_window)
            check_not_superseded(self._state, client)
        except KeyNotBound as error:
            if binding_if_active(read_binding_record(self._state, claim.node, self._own_domain)):
                client = error.client
        except ClientRejected, EnrollmentRejected:
            # An allowlisted endorsement key or a join token may still admit the machine.
            return False
        return (
            client is not None
            and (client.principal, client.domain) == (f"node:{claim.node}", self._own_domain)
            and is_signed_by_tls_key(
                parse_der(claim.certificate).public_key(),
                tpm_claim_message(request.nonce, request.claim),
                request.certificate_signature,
            )
        )

    def _decide(self, state_view: StateView, applicant: TpmApplicant, now_ms: int) -> TpmJoinDecision:
        """Returns the join decision for a TPM enrollment.

        Raises `QueueFull` if the approval queue is full, or `ServiceError` if this controller cannot enroll nodes yet.
        """
        check_authority_known(self._replica)
        is_node_listed = partial(self._enrollment_index().is_listed, self._own_domain)
        context = TpmJoinContext(
            self._own_domain,
            self._replica.revocations,
            self._is_open_enrollment,
            is_node_listed,
            self._is_other_agent_active,
        )
        decision = TpmJoinEvaluator(state_view, context, applicant, now_ms).decide()
        record = decision.record
        if record.stage == int(EnrollmentStage.PENDING):
            previous_record, queue = self._read_stored_record(state_view, record), select_queue(record)
            is_already_queued = (
                previous_record
                and evaluate_stage(previous_record, now_ms) is EnrollmentStage.PENDING
                and select_queue(previous_record) == queue
            )
            if (
                not is_already_queued
                and self._enrollment_index().count_pending(self._own_domain, now_ms, queue) >= queue.limit
            ):
                raise QueueFull(
                    f"{queue.limit} {queue.members} are already awaiting approval in domain "
                    f"{self._own_domain}; approve or reject them, or add endorsement key "
                    f"{record.tpm.endorsement_key} to the list of trusted keys",
                    domain=self._own_domain,
                )
        elif not exists(state_view, decision.domain, f"nodes/{record.tpm.node}"):
            check_can_create_nodes(self._replica)
        return decision

    def _is_other_agent_active(self, node: str, after_ms: int, ignored_instance_ids: Sequence[str]) -> bool:
        """Returns whether an agent process whose instance ID is not in `ignored_instance_ids` was seen after
        `after_ms`.
        """
        link = self._links.get(node)
        if link is not None:
            last_seen_ms = wall_clock_ms() - (time.monotonic() - link.last_frame_s) * 1000
            return link.agent_instance_id not in ignored_instance_ids and last_seen_ms > after_ms
        placement = find_node_placement(self._state, f"nodes/{node}", self._own_domain)
        link_state = None if placement is None else LINK_STATE.read(self._state, placement.domain, f"nodes/{node}")
        return (
            link_state is not None
            and link_state.agent_instance_id not in ignored_instance_ids
            and link_state.last_seen_time.ToMilliseconds() > after_ms
        )

    def _read_stored_record(self, state_view: StateView, record: Record) -> Record | None:
        return ENROLLMENT.read(state_view, self._own_domain, tpm_enrollment_subject(record.tpm.endorsement_key))

    def _needs_certificate(self, record: Record) -> bool:
        """Returns whether a certificate must be issued. A retry reuses the stored certificate while it is valid."""
        if not record.certificate:
            return record.stage == int(EnrollmentStage.ISSUED)
        leaf = parse_der(record.certificate)
        is_valid = leaf.not_valid_before_utc <= self._issuer.now() < leaf.not_valid_after_utc
        return (
            not is_valid
            or certificate_identity(leaf).domain != self._own_domain
            or self._issuer.has_ca_changed_since(leaf)
        )

    def _check_rate(self, record: Record) -> None:
        if wait_s := self._rate_limiter.wait_s(record.tpm.endorsement_key, time.monotonic()):
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ENROLLMENT_ATTEMPTS_EXCEEDED",
                f"too many enrollments from this TPM (burst limit {CHANGES_BURST}); retry in {wait_s:.0f}s",
                retry_after_ms=int(wait_s * 1000) + 1,
            )

    def _write_enrollment(self, proposal: Proposal, applicant: TpmApplicant, claim: ParsedTpmClaim) -> Record:
        """Writes an enrollment in a single commit. Repeats the decision first, because the state may have changed."""
        decision = self._decide(proposal, applicant, proposal.wall_ms)
        record, domain, key = decision.record, self._own_domain, claim.tls_key.p256_key
        self._check_rate(record)
        if self._needs_certificate(record):
            record.certificate = to_der(self._issuer.issue(key, Kind.NODE, record.tpm.node))
            record.key_hash = public_key_hash(key)
        self._rate_limiter.record(record.tpm.endorsement_key, time.monotonic())
        principal = f"tpm:{record.tpm.endorsement_key[:16]}"
        if decision.token is not None and applicant.token is not None:
            proposal.write(domain, applicant.token.subject, JOIN_TOKEN, decision.token, principal=principal)
        if decision.binding is not None:
            context = WriteContext(proposal, principal, False)
            _write_tpm_binding(context, decision, decision.binding, applicant)
        if record != self._read_stored_record(proposal, record):
            subject = tpm_enrollment_subject(record.tpm.endorsement_key)
            proposal.write(domain, subject, ENROLLMENT, record, principal=principal)
            action = "certificate.enrolled" if record.certificate else "enrollment.requested"
            if record.tpm.case == tpm_pb2.TPM_CASE_CLONE and not record.certificate:
                action = "enrollment.clone_detected"
            entry = _build_audit_record(record, action, get_resource_name(domain, subject), principal, applicant.source)
            write_audit(proposal, entry, domain=domain)
        return record

    def _build_pending_response(self, record: Record) -> join_pb2.EnrollmentPending:
        """Builds the response for a pending enrollment. Raises `EnrollmentRejected` if the machine is a clone."""
        tpm = record.tpm
        if tpm.case == tpm_pb2.TPM_CASE_CLONE:
            raise EnrollmentRejected(
                "TPM_CLONE",
                f"this machine's disk is a clone of {tpm.node}, which is running elsewhere with a "
                "different TPM; delete the state directory on this machine and enroll it under a new "
                "name",
                subject=f"nodes/{tpm.node}",
            )
        waited_s = wall_clock_ms() // 1000 - record.request_time.seconds
        name = f"{self._own_domain}/{tpm_enrollment_subject(tpm.endorsement_key).partition('/')[2]}"
        return join_pb2.EnrollmentPending(
            retry_after=Duration(seconds=min(max(waited_s // 10, MIN_RETRY_S), MAX_RETRY_S)),
            expire_time=record.expire_time,
            message=f"TPM {tpm.endorsement_key[:16]} is awaiting approval as {tpm.node} because "
            f"{tpm.wait_reason}. An administrator can approve it with: souverixctl pki approve "
            f"{name}",
        )


def _write_tpm_binding(
    context: WriteContext, decision: TpmJoinDecision, binding: tpm_pb2.TpmBinding, applicant: TpmApplicant
) -> None:
    """Binds the TPM keys to a node. Creates the node if needed, or unpins its agent key if the disk has changed."""
    proposal, domain, subject = context.proposal, decision.domain, f"nodes/{decision.record.tpm.node}"
    if not exists(proposal, domain, subject):
        draft_enrolled_node(proposal, context.principal, domain, decision.record.tpm.node, decision.node_spec)
    elif not applicant.has_disk_key:
        draft_key_release(context, domain, subject, "the node re-enrolled with the same TPM but a different disk")
    context.write(domain, subject, TPM_BINDING, binding)
    entry = _build_audit_record(
        decision.record, "node.tpm_bound", get_resource_name(domain, subject), context.principal, applicant.source
    )
    write_audit(proposal, entry, domain=domain)


def _build_audit_record(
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
