"""Admits child controllers. A single commit redeems the token, creates the domain if needed, and trusts its keys."""

import asyncio
import hashlib
from functools import partial

from cryptography import x509

from controller.auth.client_identity import CertificateAuthenticator
from controller.features.enrollment.renewal import parse_csr_key
from controller.features.enrollment.replacement import build_key_loss_report, write_controller_replacement
from controller.features.enrollment.token_encryption import decrypt_record, encrypt_record
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import CaUnavailable, EnrollmentRejected
from controller.fleet.skew.builds import FIRST_BUILD, publish_build, record_joined_build
from controller.fleet.state_view import StateView, get_resource_name
from controller.fleet.trust import read_domain_trust
from controller.pki.issuing import Issuer
from controller.pki.root_of_trust import read_root_chain
from controller.pki.signing import check_public_key
from controller.replica.children import build_child_declaration, get_child_controllers, id_conflict_reason
from controller.replica.data_levels import find_join_skew
from controller.replica.declared_children import choose_level, is_declared_child, write_attachment
from controller.replica.directory import ReplicaDirectory
from controller.replica.lost_domains import lost_id_conflict_reason, require_known_domain_ids
from controller.replica.replica import Replica
from controller.sync.links import Links
from controller.sync.pending_grants import require_no_lost_child
from controller.sync.revocation_notice import require_not_revoked
from federation.errors import AlreadyExists, WrongState
from federation.events.aspects import JOIN_TOKEN, KEY_GRANT
from federation.events.chain import compute_key_id
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.recovery import Action
from federation.writes.domains import declare_child
from federation.writes.proposal import Proposal
from federation.writes.transfers import authority_key
from souverix.agent.v1 import join_pb2
from souverix.join.child import sign_grant
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import check_constraints, fingerprint, to_der
from souverix.trust.errors import CertificateRejected, NameInvalid, TrustError
from souverix.trust.generations import next_generation
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, public_key_hash
from souverix.v1 import audit_pb2, enrollment_pb2, signing_key_pb2

_KIND = enrollment_pb2.ENROLLMENT_KIND_CONTROLLER


class ChildJoinHandler:
    """Handles join requests from child controllers."""

    def __init__(self, replica: Replica, issuer: Issuer, authenticator: CertificateAuthenticator, links: Links) -> None:
        self._authenticator = authenticator
        self._replica = replica
        self._issuer = issuer
        self._links = links
        self._own_domain = replica.config.controller.domain

    async def admit(self, request: join_pb2.JoinControllerRequest, source: str) -> join_pb2.JoinControllerResponse:
        """Admits a child controller and returns a signed grant with its CA certificate and trust anchors.

        Raises `EnrollmentRejected`, `InRecoveryMode`, `RevokedByParent`, `VersionSkew`, `InvalidField` or a journal
        error if the child cannot be admitted.
        """
        token, key = tokens.parse_token(request.token), parse_csr_key(request.request)
        check_public_key("signing_key", request.signing_key)
        key_hash = hashlib.sha256(public_key_hash(key) + request.signing_key).digest()

        journal = self._replica.journal()
        # Authenticate the token first, so that an unauthenticated client cannot trigger the reads below.
        spec = self._read_token(self._replica.state, token).spec
        await require_not_revoked(self._replica)
        build = request.build if request.HasField("build") else FIRST_BUILD
        skew = await find_join_skew(self._replica, spec.name, self._own_domain, build)
        replacement = await build_key_loss_report(self._replica, spec.name) if spec.replace else None
        config = self._replica.config
        root_chain = await asyncio.to_thread(read_root_chain, config.trust)
        bundle = self._authenticator.trust_bundle()
        build_grant = partial(
            join_pb2.ChildGrant,
            parent=config.controller.id,
            parent_addresses=(await ReplicaDirectory(self._replica).addresses()).controllers,
            parent_key=self._replica.signer.public_key,
            root_key=bytes.fromhex(config.trust.root_public_key),
            root_chain=signing_key_pb2.RootChain(rotations=root_chain).SerializeToString(),
            backup_key=config.backup.encrypt_to,
            roots=[to_der(root) for root in self._authenticator.credentials.current.roots],
            rotations=bundle.rotations if bundle is not None else (),
        )

        def decide(proposal: Proposal) -> join_pb2.JoinControllerResponse:
            # A replacement adds no member, and a token from before the restore is invalid.
            if not spec.replace:
                proposal.recovery.require(Action.ADMIT_CONTROLLER)
            record, is_retry = tokens.redeem(self._read_token(proposal, token), token, key_hash, proposal.wall_ms)
            if is_retry:
                self._require_active_child(record, request.signing_key)
            elif skew is not None:
                raise skew
            else:
                self._use_token(proposal, token, record, key, request.signing_key, source)
                record_joined_build(proposal, spec.name, build, principal=f"token:{token.id}")
                # The child's first sync then includes this controller's build, without which the child cannot stamp.
                publish_build(proposal, self._replica.controller_build)
            if replacement is not None:
                subject = f"controllers/{get_controller_id_for_domain(spec.name)}"
                key_grant = KEY_GRANT.require(proposal, spec.name, subject)
                replacement.incarnation = key_grant.first_incarnation
            # Sign before committing, so that a signing failure does not consume the token.
            ca = self._issuer.current_ca()
            chain = [record.certificate, *map(to_der, ca.certificates)]
            grant = build_grant(certificates=chain, replacement=replacement)
            return self._issuer.sign_in_decision(sign_grant, grant, ca.key)

        return (await self._issuer.submit(journal.submit, decide)).value

    def is_in_sync(self, token: str) -> bool:
        """Returns whether the child that joined with `token` has caught up in its current sync session.

        Raises `EnrollmentRejected` if the token is invalid, or `JournalClosed` on a standby.
        """
        self._replica.require_leader()  # Only the leader has sessions.
        record = self._read_token(self._replica.state, tokens.parse_token(token))
        driver = self._links.get_active_sessions().get(get_controller_id_for_domain(record.used_by))
        return driver is not None and driver.session.last_in_sync_ms is not None

    def _read_token(self, state_view: StateView, token: tokens.PresentedToken) -> tokens.Record:
        """Authenticates a child's token and returns its decrypted record. Raises `EnrollmentRejected` on failure."""
        encrypted_record = tokens.authenticate_token(state_view, token, self._own_domain, _KIND)
        record = decrypt_record(encrypted_record, self._replica.signer)
        if record is None:
            raise EnrollmentRejected(
                "JOIN_TOKEN_REVOKED",
                "the token was created before this controller was replaced; create a new token",
                subject=get_resource_name(token.domain, token.subject),
            )
        return record

    def _require_active_child(self, record: tokens.Record, signing_key: bytes) -> None:
        """Raises `EnrollmentRejected` if the child that used a token has since been removed or had its key revoked."""
        state, domain = self._replica.state, record.used_by
        if domain not in get_child_controllers(self._replica.config, state).values():
            raise EnrollmentRejected(
                "JOIN_TOKEN_USED",
                f"the token was already used to create domain {domain}, which has since been retired or deleted",
                domain=domain,
            )
        controller = get_controller_id_for_domain(domain)
        if state.keys.is_revoked(controller, domain, compute_key_id(signing_key), state.authority):
            raise EnrollmentRejected(
                "JOIN_TOKEN_USED",
                f"the token was already used by {controller}, which has since been revoked or replaced",
                domain=domain,
            )

    def _use_token(
        self,
        proposal: Proposal,
        token: tokens.PresentedToken,
        record: tokens.Record,
        key: object,
        signing_key: bytes,
        source: str,
    ) -> None:
        """Adds the redeemed token, the child's records and an audit entry to the pending commit.

        Raises `EnrollmentRejected` if the domain cannot be created or replaced.
        """
        spec, domain, issuer = record.spec, record.spec.name, self._issuer
        controller, principal = get_controller_id_for_domain(domain), f"token:{token.id}"
        trust = read_domain_trust(proposal, domain)
        certificate = issuer.sign_in_decision(
            _issue_child_ca, issuer, issuer.current_ca(), key, domain, trust.known_cas if trust else ()
        )
        record.certificate = to_der(certificate)
        encrypted_record = encrypt_record(record, self._replica.signer)
        proposal.write(self._own_domain, token.subject, JOIN_TOKEN, encrypted_record, principal=principal)
        if spec.replace:
            write_controller_replacement(
                proposal, domain, signing_key, certificate, token_id=token.id, reason=spec.reason
            )
        else:
            self._declare_domain(proposal, record, signing_key, principal)
        audit = audit_pb2.AuditRecord(
            principal=principal,
            action="controller.replaced" if spec.replace else "controller.joined",
            justification=spec.reason,
            resource=f"domains/{domain}",
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={
                "controller": controller,
                "key_id": compute_key_id(signing_key),
                "fingerprint": fingerprint(certificate),
            },
        )
        write_audit(proposal, audit, domain=self._own_domain)

    def _declare_domain(self, proposal: Proposal, record: tokens.Record, signing_key: bytes, principal: str) -> None:
        """Adds the child's domain to the proposal, or gives the domain its controller if it is already declared.

        Raises `EnrollmentRejected` if its ID is already in use, or `InRecoveryMode` if that is not known yet.
        """
        state, domain = proposal.state, record.spec.name
        require_known_domain_ids(self._replica)
        write = partial(proposal.write, principal=principal)
        declaration = build_child_declaration(
            domain,
            state.authority.records[self._own_domain],
            signing_key,
            choose_level(state, domain, record.spec.level),
            record.spec.reason or "joined with a token",
        )
        if is_declared_child(proposal, domain, self._own_domain):
            try:
                require_no_lost_child(self._replica, self._links.grants, domain)
                write_attachment(write, proposal, declaration, [record.certificate])
            except (AlreadyExists, WrongState) as error:
                raise EnrollmentRejected("ENROLLMENT_NAME_TAKEN", str(error), **error.metadata) from error
            return
        reason = id_conflict_reason(state, domain, get_controller_id_for_domain(domain), self._own_domain)
        reason = reason or lost_id_conflict_reason(self._replica, domain)
        if reason or proposal.siblings(authority_key(domain)):
            hint = "create a token with a different ID"
            if domain in state.authority.records and domain not in state.authority.retired:
                hint += ", or a replacement token (--replace) if this host is rebuilding that domain"
            raise EnrollmentRejected(
                "ENROLLMENT_NAME_TAKEN", f"{reason or f'domain {domain} is being created'}; {hint}", domain=domain
            )
        term = state.authority.get_term(self._own_domain)
        declare_child(write, declaration, [record.certificate], term, proposal.wall_ms)


def _issue_child_ca(
    issuer: Issuer, parent_ca: IssuingCa, key: object, domain: str, former_cas: tuple[x509.Certificate, ...] = ()
) -> x509.Certificate:
    """Issues the CA certificate for a child domain. Raises `CaUnavailable` if the parent CA cannot issue it."""
    now = issuer.now()
    try:
        # Even a new domain gets a generation, because a restored parent may have forgotten an earlier CA.
        return parent_ca.issue_ca(key, domain, now, generation=next_generation(former_cas, now))
    except (CertificateRejected, NameInvalid) as error:
        raise _delegation_error(issuer, domain, error) from error


def check_can_delegate(issuer: Issuer, domain: str) -> None:
    """Raises `CaUnavailable` if a child's certificates would be invalid, for example because the chain is too long."""
    key, parent_chain, now = new_tls_key(), issuer.current_ca().certificates, issuer.now()
    # Sign the test certificate with a throwaway key, so that the PKCS#11 token is not needed.
    child_ca = IssuingCa(
        key, (_issue_child_ca(issuer, IssuingCa(key, parent_chain), key.public_key(), domain), *parent_chain)
    )
    try:
        child_ca.issue(key.public_key(), Kind.CONTROLLER, get_controller_id_for_domain(domain), now)
        check_constraints(child_ca.certificates, now)
    except TrustError as error:
        raise _delegation_error(issuer, domain, error) from error


def _delegation_error(issuer: Issuer, domain: str, error: TrustError) -> CaUnavailable:
    return CaUnavailable(
        f"the CA of {issuer.own_domain} cannot issue a CA certificate for {domain}: {error}", domain=issuer.own_domain
    )
