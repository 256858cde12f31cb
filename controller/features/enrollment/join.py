"""JoinService: the RPCs on the enrollment listener, for clients that do not have a valid certificate.

The join rules are in `controller/fleet/enrollment`, and certificates are issued by `controller/pki/issuing.py`.
"""

import contextlib
import hashlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial

import grpc
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from google.protobuf.duration_pb2 import Duration

from controller.auth.active_calls import ClientRejected
from controller.auth.bound_keys import KeyNotBound
from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.former_domains import FormerDomains
from controller.auth.identities import ClientIdentity
from controller.errors.exceptions import ServiceError
from controller.features.enrollment.attempts import RANDOM_BYTES, AttemptLimiter, NonceIssuer
from controller.features.enrollment.children import ChildJoinHandler
from controller.features.enrollment.preconditions import check_can_create_nodes
from controller.features.enrollment.renewal import CertificateRenewals, parse_csr_key
from controller.features.enrollment.replicas import ReplicaJoinHandler
from controller.features.enrollment.token_validity import check_token_not_invalidated
from controller.features.enrollment.tpms import TpmEnrollments
from controller.features.enrollment.users import UserJoinHandler
from controller.features.enrollment.wiping import WipeHandler
from controller.fleet.audit.entries import write_audit
from controller.fleet.awaiting_domains import require_joined
from controller.fleet.enrollment import enrollments, tokens
from controller.fleet.enrollment.enrollments import EnrollmentDecision, EnrollmentIndex, TokenApplicant, admit
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.enrollment.stages import EnrollmentStage
from controller.fleet.state_view import exists, find_node_placement, get_resource_name, get_subject_domains
from controller.fleet.trust import WithdrawnCa
from controller.nodelink.agent_keys import draft_tpm_release, is_bound_to_certificate, is_pinned_before
from controller.pki.issuing import Issuer
from controller.replica.node_rules import draft_enrolled_node
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidWrite
from federation.events.aspects import AGENT_KEY, ENROLLMENT, JOIN_TOKEN, TPM_BINDING
from federation.events.identifiers import Key
from federation.limits.values import check_id
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.trust.ca import BACKDATE_MARGIN
from souverix.trust.certificates import check_time, parse_der, to_der
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.identity import Kind
from souverix.trust.keys import Ed25519Verifier, public_key_hash
from souverix.trust.renewal import NONCE_BYTES, build_pinned_key_message
from souverix.v1 import audit_pb2

#: Burst size and rate of failed attempts allowed per host. The 256-bit secrets cannot be guessed, so the limit only
#: reduces load and log noise.
FAILURES_BURST = 10
FAILURES_PER_S = 0.2

#: Polling interval for machines that are awaiting approval, in seconds.
PENDING_RETRY_S = 5


class JoinService(ServicePart):
    """Implements the JoinService RPCs."""

    def __init__(
        self,
        replica: Replica,
        issuer: Issuer,
        authenticator: CertificateAuthenticator,
        renewals: CertificateRenewals,
        get_enrollment_index: Callable[[], EnrollmentIndex],
        children: ChildJoinHandler,
        users: UserJoinHandler,
        replicas: ReplicaJoinHandler,
        tpms: TpmEnrollments,
    ) -> None:
        super().__init__(replica)
        self._children = children
        self._tpms = tpms
        self._users = users
        self._replicas = replicas
        self._renewals = renewals
        self._issuer = issuer
        self._authenticator = authenticator
        self._enrollment_index = get_enrollment_index
        self._failure_limiter = AttemptLimiter(FAILURES_PER_S, FAILURES_BURST)
        self._nonces = NonceIssuer(os.urandom(NONCE_BYTES))
        self._wipes = WipeHandler(replica, authenticator)

    async def get_trust_anchors(
        self, request: join_pb2.GetTrustAnchorsRequest, caller: Caller
    ) -> join_pb2.GetTrustAnchorsResponse:
        """Returns the controller's certificate chain and root certificates, which are public."""
        credentials, bundle = self._authenticator.credentials.current, self._authenticator.trust_bundle()
        return join_pb2.GetTrustAnchorsResponse(
            certificates=[to_der(cert) for cert in credentials.certificates if cert not in credentials.roots],
            roots=[to_der(cert) for cert in credentials.roots],
            rotations=bundle.rotations if bundle is not None else (),
            moves=self._authenticator.former_domains.notices,
        )

    async def enroll(self, request: join_pb2.EnrollRequest, caller: Caller) -> join_pb2.EnrollResponse:
        """Enrolls a machine with a join token, or queues it for approval."""
        with self._limit_failures(caller):
            check_token_not_invalidated(self._replica, request.token)
            token = tokens.parse_token(request.token)
            node = check_id(request.node, "node")
            key = parse_csr_key(request.request)
            applicant = TokenApplicant(node, token, public_key_hash(key), caller.source, request.is_relay)
            journal = self._replica.journal()
            commit_result = await self._issuer.submit(
                journal.submit, partial(self._admit, applicant=applicant, key=key)
            )
            outcome = commit_result.value
            if outcome.stage is EnrollmentStage.PENDING:
                return join_pb2.EnrollResponse(
                    pending=join_pb2.EnrollmentPending(
                        retry_after=Duration(seconds=PENDING_RETRY_S), expire_time=outcome.record.expire_time
                    )
                )
            leaf = parse_der(outcome.record.certificate)
            self._check_not_expired(leaf, applicant)
            return join_pb2.EnrollResponse(issued=self._issuer.to_message(leaf))

    async def begin_tpm_enrollment(
        self, request: join_pb2.BeginTpmEnrollmentRequest, caller: Caller
    ) -> join_pb2.BeginTpmEnrollmentResponse:
        """Returns a challenge for a TPM."""
        with self._limit_failures(caller):
            return self._tpms.create_challenge(request.claim)

    async def enroll_by_tpm(self, request: join_pb2.EnrollByTpmRequest, caller: Caller) -> join_pb2.EnrollByTpmResponse:
        """Binds a node to the keys in its TPM, or queues the TPM for approval."""
        with self._limit_failures(caller):
            return await self._tpms.enroll(request, caller.source)

    async def join_controller(
        self, request: join_pb2.JoinControllerRequest, caller: Caller
    ) -> join_pb2.JoinControllerResponse:
        """Admits a child controller."""
        with self._limit_failures(caller):
            check_token_not_invalidated(self._replica, request.token)
            return await self._children.admit(request, caller.source)

    async def get_child_link(
        self, request: join_pb2.GetChildLinkRequest, caller: Caller
    ) -> join_pb2.GetChildLinkResponse:
        """Reports whether a newly joined child has finished its initial sync."""
        with self._limit_failures(caller):
            return join_pb2.GetChildLinkResponse(in_sync=self._children.is_in_sync(request.token))

    async def join_replica(
        self, request: join_pb2.JoinReplicaRequest, caller: Caller
    ) -> AsyncIterator[join_pb2.JoinReplicaResponse]:
        """Admits a new replica of this controller and streams its initial data."""
        with self._limit_failures(caller):
            check_token_not_invalidated(self._replica, request.token)
            async with contextlib.aclosing(self._replicas.admit(request, caller.source)) as replies:
                async for reply in replies:
                    yield reply

    async def join_user(self, request: join_pb2.JoinUserRequest, caller: Caller) -> join_pb2.JoinUserResponse:
        """Issues a user certificate in exchange for a join token."""
        with self._limit_failures(caller):
            check_token_not_invalidated(self._replica, request.token)
            return join_pb2.JoinUserResponse(issued=await self._users.admit(request, caller.source))

    async def begin_recovery(
        self, request: join_pb2.BeginRecoveryRequest, caller: Caller
    ) -> join_pb2.BeginRecoveryResponse:
        """Returns a nonce for certificate recovery."""
        # The nonce is valid only in this process, which must be the leader.
        self._replica.require_leader()
        random_bytes = os.urandom(RANDOM_BYTES)
        return join_pb2.BeginRecoveryResponse(nonce=self._nonces.issue(random_bytes, wall_clock_ms()))

    async def recover_certificate(
        self, request: join_pb2.RecoverCertificateRequest, caller: Caller
    ) -> join_pb2.RecoverCertificateResponse:
        """Replaces a certificate that has expired or whose CA has been withdrawn.

        Raises `EnrollmentRejected` if the recovery window has passed.
        """
        with self._limit_failures(caller):
            self._nonces.check(request.nonce, wall_clock_ms())
            self._nonces.mark_used(request.nonce, wall_clock_ms())
            withdrawn_ca = self._authenticator.find_withdrawn_issuer(request.certificate)
            try:
                client = self._authenticator.authenticate_der(
                    request.certificate, self._issuer.recovery_window, withdrawn_ca and withdrawn_ca.certificate
                )
            except ClientRejected as error:
                if error.reason != Reason.EXPIRED.value:
                    raise
                raise EnrollmentRejected(
                    "RECOVERY_TOO_LATE",
                    f"certificates can only be recovered within {self._issuer.recovery_window.days} days of "
                    f"expiry, so enroll this machine again with a new join token ({error})",
                ) from error
            if withdrawn_ca is not None:
                check_pinned_key(self._replica, client, request, withdrawn_ca, self._authenticator.former_domains)
            issued_certificate = await self._renewals.issue(
                client, request.nonce, request.request, request.signature, "certificate.recovered", caller
            )
            return join_pb2.RecoverCertificateResponse(issued=issued_certificate)

    async def get_wipe_order(
        self, request: join_pb2.GetWipeOrderRequest, caller: Caller
    ) -> join_pb2.GetWipeOrderResponse:
        """Returns the pending wipe order for a decommissioned node."""
        with self._limit_failures(caller):
            return join_pb2.GetWipeOrderResponse(order=self._wipes.get_order(request.certificate))

    async def confirm_wipe(self, request: join_pb2.ConfirmWipeRequest, caller: Caller) -> join_pb2.ConfirmWipeResponse:
        """Records a node's confirmation that it has wiped itself."""
        with self._limit_failures(caller):
            await self._wipes.confirm(request, caller.source)
            return join_pb2.ConfirmWipeResponse()

    def _admit(self, proposal: Proposal, applicant: TokenApplicant, key: EllipticCurvePublicKey) -> EnrollmentDecision:
        """Decides an enrollment, and writes the token, enrollment, node and audit entries in a single commit."""

        def issue_certificate(kind: Kind) -> bytes:
            leaf = self._issuer.issue(key, kind, applicant.node)
            # Validate the new certificate so that the machine never receives one that would be rejected. Ignore the
            # node's TPM binding, which this commit releases.
            with contextlib.suppress(KeyNotBound):
                self._authenticator.authenticate_der(to_der(leaf))
            return to_der(leaf)

        domain, now_ms = self._own_domain, proposal.wall_ms
        pending_count = self._enrollment_index().count_pending(domain, now_ms)
        is_open_enrollment = self._replica.config.agents.enrollment == "open"
        outcome = admit(
            proposal, applicant, domain, now_ms, pending_count, issue_certificate, is_open=is_open_enrollment
        )
        is_generic_token = outcome.token is not None and not outcome.token.spec.node
        if is_generic_token and self._enrollment_index().is_listed(domain, applicant.node):
            raise enrollments.name_taken_error(applicant.node)
        if outcome.stage is EnrollmentStage.ISSUED and self._is_not_yet_valid(outcome.record.certificate):
            reissued_record = enrollments.Record()
            reissued_record.CopyFrom(outcome.record)
            reissued_record.certificate = issue_certificate(enrollments.KINDS[reissued_record.kind])
            outcome = outcome._replace(record=reissued_record)
        principal = f"token:{applicant.token.id}"
        if outcome.token is not None:
            proposal.write(domain, applicant.token.subject, JOIN_TOKEN, outcome.token, principal=principal)
        write = proposal.winner(Key(domain, applicant.subject, ENROLLMENT))
        if write is None or write.body() != outcome.record:
            proposal.write(domain, applicant.subject, ENROLLMENT, outcome.record, principal=principal)
            write_audit(proposal, _build_audit_record(applicant, outcome), domain=domain)
            if outcome.record.certificate:
                _release_tpm(proposal, applicant, parse_der(outcome.record.certificate))
                self._ensure_node(proposal, applicant, outcome.record)
        return outcome

    def _ensure_node(self, proposal: Proposal, applicant: TokenApplicant, record: enrollments.Record) -> None:
        """Creates the node with the token's spec, unless it is already known.

        This must not wait for the agent's first connection. Otherwise a machine could get a certificate for an unused
        name, wait until an operator declares that node, and then receive its secrets.
        """
        domain, subject = self._own_domain, f"nodes/{applicant.node}"
        if get_subject_domains(proposal, subject):
            if placement := find_node_placement(proposal, subject, domain):
                require_joined(proposal.state.authority, placement.domain, f"enroll node {applicant.node}")
            return
        check_can_create_nodes(self._replica)
        principal, proposal_position = f"token:{applicant.token.id}", proposal.mark()
        is_relay = enrollments.KINDS[record.kind] is Kind.RELAY
        draft_enrolled_node(proposal, principal, domain, applicant.node, record.node_spec, is_relay=is_relay)
        entry = audit_pb2.AuditRecord(
            principal=principal,
            action="node.enrolled",
            resource=get_resource_name(domain, subject),
            source=applicant.source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        )
        write_audit(proposal, entry, domain=domain, since=proposal_position)

    def _is_not_yet_valid(self, certificate: bytes) -> bool:
        """Returns whether a certificate is not valid yet, which happens if it was issued while the clock was ahead."""
        return parse_der(certificate).not_valid_before_utc > self._issuer.now()

    def _check_not_expired(self, leaf: x509.Certificate, applicant: TokenApplicant) -> None:
        """Raises `EnrollmentRejected` if a retried enrollment's certificate has expired. Retries never renew it."""
        try:
            check_time(leaf, self._issuer.now())
        except CertificateRejected as error:
            raise EnrollmentRejected(
                "JOIN_TOKEN_USED",
                f"the token was already used to enroll {applicant.node}, whose certificate must now be "
                f"recovered with `souverix-node recover`: {error}",
            ) from error

    @contextlib.contextmanager
    def _limit_failures(self, caller: Caller) -> Iterator[None]:
        """Counts the block's failures against the client's host, and throttles hosts that fail too often."""
        host, now_s = caller.source.rpartition(":")[0], time.monotonic()
        wait_s = self._failure_limiter.wait_s(host, now_s)
        if wait_s > 0:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "ENROLLMENT_ATTEMPTS_EXCEEDED",
                f"too many failed attempts from {host}; retry in {wait_s:.0f}s",
                retry_after_ms=int(wait_s * 1000) + 1,
            )
        try:
            yield
        except EnrollmentRejected, InvalidWrite, ClientRejected:
            self._failure_limiter.record(host, now_s)
            raise


def _release_tpm(proposal: Proposal, applicant: TokenApplicant, leaf: x509.Certificate) -> None:
    """Releases the TPM binding of a node that has re-enrolled with a token and a file-based key."""
    subject, principal = f"nodes/{applicant.node}", f"token:{applicant.token.id}"
    placement = find_node_placement(proposal, subject, applicant.token.domain)
    binding = None if placement is None else TPM_BINDING.read(proposal, placement.domain, subject)
    if placement is None or binding is None:
        return
    context = WriteContext(proposal, principal, False)
    issued_ms = int((leaf.not_valid_before_utc + BACKDATE_MARGIN).timestamp() * 1000)
    draft_tpm_release(context, placement.domain, subject, issued_ms)
    if binding.endorsement_key:
        record = audit_pb2.AuditRecord(
            principal=principal,
            action="node.tpm_released",
            resource=get_resource_name(placement.domain, subject),
            source=applicant.source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={"endorsement_key": binding.endorsement_key},
        )
        write_audit(proposal, record, domain=placement.domain)


def _build_audit_record(applicant: TokenApplicant, outcome: EnrollmentDecision) -> audit_pb2.AuditRecord:
    details = {"token": applicant.token.id, "key": applicant.key_hash.hex()}
    if outcome.record.certificate:
        details["bearer"] = f"{enrollments.KINDS[outcome.record.kind]}:{applicant.node}"
        details["fingerprint"] = hashlib.sha256(outcome.record.certificate).hexdigest()
    is_issued = outcome.stage is EnrollmentStage.ISSUED
    return audit_pb2.AuditRecord(
        principal=f"token:{applicant.token.id}",
        action="certificate.enrolled" if is_issued else "enrollment.requested",
        resource=get_resource_name(applicant.token.domain, applicant.subject),
        source=applicant.source,
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details=details,
    )


def check_pinned_key(
    replica: Replica,
    client: ClientIdentity,
    request: join_pb2.RecoverCertificateRequest,
    withdrawn: WithdrawnCa,
    former_domains: FormerDomains,
) -> None:
    """Raises `EnrollmentRejected` unless the recovery request is signed with the node's pinned key.

    Args:
        replica: Provides the pinned keys and revocations.
        client: The identity claimed by the certificate, which is not trusted because its CA was withdrawn.
        request: The recovery request, including the agent's signature.
        withdrawn: The CA that issued the certificate. If it was compromised, the key must have been pinned before the
            compromise.
        former_domains: The domain's identities and withdrawn CAs from before any domain moves.
    """
    state, node = replica.state, client.identity.name
    subject = f"nodes/{node}"
    placement = find_node_placement(state, subject)
    agent_key = None if placement is None else AGENT_KEY.read(state, placement.domain, subject)
    if (
        placement is None
        or agent_key is None
        or not agent_key.public_key
        or not exists(state, placement.domain, subject)
    ):
        raise _recovery_error(node, "the node has no pinned key")
    message = build_pinned_key_message(request.nonce, request.request)
    if not Ed25519Verifier().verify(agent_key.public_key, message, request.agent_signature):
        raise _recovery_error(node, "the request is not signed with the node's pinned key")
    # An attacker with the CA key could forge a certificate for a different identity type, or one that evades
    # revocation.
    if agent_key.certificate_identity not in former_domains.all_identities(client.identity):
        raise _recovery_error(node, f"the node's key was not pinned for {client.principal} in domain {client.domain}")
    if not is_bound_to_certificate(state, replica.revocations, placement.domain, node):
        raise _recovery_error(node, "the node's key was pinned for a certificate that is revoked")
    compromised_ms = withdrawn.get_earliest_compromise_ms(former_domains.withdrawn_keys().values())
    if compromised_ms is not None and not is_pinned_before(state, placement.domain, node, compromised_ms):
        raise _recovery_error(node, "the node's key was pinned after the CA was compromised")


def _recovery_error(node: str, reason: str) -> EnrollmentRejected:
    return EnrollmentRejected(
        "RECOVERY_NEEDS_PINNED_KEY",
        f"cannot recover the certificate of {node}: its CA has been withdrawn, and {reason}; enroll the "
        f"node again (souverixctl create token --node {node})",
        subject=f"nodes/{node}",
    )
