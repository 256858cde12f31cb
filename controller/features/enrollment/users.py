"""Issues user certificates in exchange for join tokens, and bootstraps a new federation's first administrator."""

import asyncio
from functools import partial

from google.protobuf.message import DecodeError

from controller.auth.client_identity import CertificateAuthenticator
from controller.config.sections import ConfigError
from controller.errors.exceptions import JournalClosed
from controller.features.enrollment.renewal import parse_csr_key
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.state_view import get_resource_name, timestamp
from controller.pki.issuing import Issuer
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.events.aspects import CERTIFICATE_AUTHORITY, EXISTENCE, JOIN_TOKEN, ROLE_BINDING
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.internal.v1 import records_pb2
from souverix.trust.certificates import fingerprint, parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import public_key_hash
from souverix.v1 import access_pb2, audit_pb2, enrollment_pb2, options_pb2

_FIRST_BINDING = "bindings/first-administrator"


class UserJoinHandler:
    """Handles join requests from users."""

    def __init__(self, replica: Replica, issuer: Issuer, authenticator: CertificateAuthenticator) -> None:
        self._replica = replica
        self._issuer = issuer
        self._authenticator = authenticator
        self._own_domain = replica.config.controller.domain
        self._bootstrap_token_path = replica.config.controller.data_dir / tokens.FIRST_FILE
        self._needs_bootstrap = self._bootstrap_token_path.exists()

    async def admit(self, request: join_pb2.JoinUserRequest, source: str) -> join_pb2.IssuedCertificate:
        """Redeems a join token for a user certificate.

        Raises `EnrollmentRejected` if the token is invalid, or `JournalClosed` if this replica cannot accept writes
        yet.
        """
        if self._needs_bootstrap:
            raise JournalClosed("the federation is still being initialized")
        token, key = tokens.parse_token(request.token), parse_csr_key(request.request)
        domain, kind = self._own_domain, enrollment_pb2.ENROLLMENT_KIND_USER

        def decide(proposal: Proposal) -> bytes:
            record = tokens.authenticate_token(proposal, token, domain, kind)
            record, is_retry = tokens.redeem(record, token, public_key_hash(key), proposal.wall_ms)
            if not is_retry:
                leaf = self._issuer.issue(key, Kind.USER, record.spec.name)
                record.certificate = to_der(leaf)
                audit = audit_pb2.AuditRecord(
                    principal=f"token:{token.id}",
                    action="certificate.enrolled",
                    resource=get_resource_name(domain, token.subject),
                    source=source,
                    outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
                    details={"bearer": f"user:{record.spec.name}", "fingerprint": fingerprint(leaf)},
                )
                proposal.write(domain, token.subject, JOIN_TOKEN, record, principal=audit.principal)
                write_audit(proposal, audit, domain=domain)
            # On a retry, do not return a certificate that has since been revoked or has expired.
            self._authenticator.authenticate_der(record.certificate)
            return record.certificate

        certificate = (await self._issuer.submit(self._replica.journal().submit, decide)).value
        return self._issuer.to_message(parse_der(certificate))

    async def run(self, journal: Journal) -> None:
        """Imports the bootstrap token saved by `souverix-controller init`. Raises `ConfigError` if it is unreadable."""
        if self._needs_bootstrap:
            try:
                record = tokens.Record.FromString(await asyncio.to_thread(self._bootstrap_token_path.read_bytes))
            except (OSError, DecodeError) as error:
                raise ConfigError(
                    f"failed to read the bootstrap token {self._bootstrap_token_path}: {error}"
                ) from error
            with self._replica.changes.subscribe() as subscription:
                while self._replica.state.authority.get_path(self._own_domain) is None:
                    await subscription.next(timeout_s=1.0)
            await journal.submit(partial(self._write_bootstrap_records, record=record))
            self._needs_bootstrap = False
            self._bootstrap_token_path.unlink(missing_ok=True)
        await asyncio.Event().wait()

    def _write_bootstrap_records(self, proposal: Proposal, record: tokens.Record) -> None:
        """Writes the bootstrap token, the administrator's role binding and the root domain's CA. Idempotent."""
        domain, subject = self._own_domain, f"{tokens.COLLECTION}/{tokens.FIRST_ID}"
        if JOIN_TOKEN.read(proposal, domain, subject) is not None:
            return
        write = partial(proposal.write, domain, principal=record.create_principal)
        write(subject, JOIN_TOKEN, record)
        member, now = f"user:{record.spec.name}", timestamp(proposal.wall_ms)
        binding = access_pb2.RoleBindingSpec(
            role=options_pb2.ROLE_FLEET_ADMIN, members=[member], reason=record.spec.reason
        )
        write(_FIRST_BINDING, EXISTENCE, records_pb2.Existence(exists=True, time=now))
        write(_FIRST_BINDING, ROLE_BINDING, binding)
        if CERTIFICATE_AUTHORITY.read(proposal, domain, f"domains/{domain}") is None:
            certificates = [to_der(self._issuer.current_ca().certificate)]
            ca_record = records_pb2.CertificateAuthority(domain=domain, certificates=certificates)
            write(f"domains/{domain}", CERTIFICATE_AUTHORITY, ca_record)
        audit = audit_pb2.AuditRecord(
            principal=record.create_principal,
            action="administrator.created",
            resource=get_resource_name(domain, _FIRST_BINDING),
            source="souverix-controller init",
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={"member": member},
        )
        write_audit(proposal, audit, domain=domain)
