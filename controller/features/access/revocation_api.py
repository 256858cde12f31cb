"""RevocationService: revokes certificates. `controller/fleet/revocation` defines what a revocation covers."""

from collections.abc import Sequence
from typing import Any

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.access.pending_work import find_pending_work
from controller.fleet.resource import ResourceKind
from controller.fleet.revocation.entries import MAX_ACTIVE_REVOCATIONS, read_revocation
from controller.fleet.revocation.issuers import is_covered_by
from controller.fleet.revocation.nodes import revoked_principals
from controller.fleet.revocation.targets import (
    COLLECTION,
    build_revocation_spec,
    find_certificate_owner,
    identity_subject,
    is_revocation_subject,
    parse_revocation_request,
)
from controller.fleet.state_view import StateView, timestamp
from controller.fleet.twin.domain import check_domain
from controller.replica.node_rules import check_etag
from controller.replica.writes import WriteContext
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import DomainScope
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import DomainOutOfScope, InvalidField
from federation.events.aspects import REVOCATION
from federation.limits.values import check_id, check_text
from souverix.typed_values import is_valid_id
from souverix.v1 import revocation_pb2

#: Maximum length of the `reason` field, in bytes.
MAX_REASON_BYTES = 1024


class _RevocationKind(ResourceKind[revocation_pb2.Revocation]):
    """The revocation resource kind. A revocation's ID encodes the revoked certificate or identity."""

    def parse_name(self, name: str) -> tuple[str, str]:
        """Parses a revocation name into its domain and subject. Raises `InvalidWrite` if the name is malformed."""
        domain, _, subject = name.removeprefix("domains/").partition("/")
        if name != self.name(domain, subject) or not is_valid_id(domain) or not is_revocation_subject(subject):
            raise self.build_invalid_name_error(name, "domains/{domain}/revocations/{id}")
        return domain, subject


class RevocationService(ResourceMethods[revocation_pb2.Revocation]):
    """Implements the RevocationService RPCs."""

    kind = _RevocationKind(revocation_pb2.Revocation, COLLECTION, REVOCATION, deletable=False)
    #: Revocations must not wait for the master-of-record, so the domain's controller and all its ancestors may write
    #: them.
    needs_authority = False

    async def revoke_certificate(
        self, request: revocation_pb2.RevokeCertificateRequest, caller: Caller
    ) -> revocation_pb2.RevokeCertificateResponse:
        """Revokes a certificate, or all of an identity's certificates. Raises `InvalidField` if the reason is empty."""
        domain = check_id(request.domain or self._own_domain, "domain")
        check_text(request.reason, "reason", MAX_REASON_BYTES)
        if not request.reason.strip():
            raise InvalidField("reason", "is required; explain why the certificate is being revoked")
        self._require_in_subtree(domain)
        revocation_request = parse_revocation_request(request, domain, self._parent_domain)
        if revocation_request.certificates.HasField("fingerprint") and not revocation_request.principal:
            owner = find_certificate_owner(self._state, domain, revocation_request.certificates.fingerprint)
            revocation_request = revocation_request._replace(principal=owner)
        subject = revocation_request.subject

        def decide(context: WriteContext) -> None:
            state_view = context.proposal
            check_domain(state_view, domain)
            name = self.kind.name(domain, subject)
            check_etag(request.etag, self.kind.etag(state_view, domain, subject), name)
            self._check_quota(domain, subject)
            context.write(
                domain,
                subject,
                REVOCATION,
                build_revocation_spec(revocation_request, request.reason, state_view.wall_ms),
            )

        reply: revocation_pb2.RevokeCertificateResponse = await self.write(request, caller, domain, subject, decide)
        certificates = reply.revocation.spec.certificates
        cutoff_s = certificates.identity.issued_before.seconds if certificates.HasField("identity") else None
        pending_work = await find_pending_work(
            self._replica, caller, lambda work: is_covered_by(work.certificate, domain, subject, cutoff_s)
        )
        if pending_work.items:
            reply.pending_work.CopyFrom(pending_work)
        return reply

    def read(self, state_view: StateView, domain: str, subject: str) -> revocation_pb2.Revocation | None:
        """Returns a revocation with its concurrent values merged, or None if it does not exist."""
        revocation, entry = super().read(state_view, domain, subject), read_revocation(state_view, domain, subject)
        if revocation is None or entry is None:
            return None
        if entry.issued_before_s is not None:
            revocation.spec.certificates.identity.issued_before.seconds = entry.issued_before_s
        revocation.spec.ClearField("expire_time")
        if entry.expire_ms is not None:
            revocation.spec.expire_time.CopyFrom(timestamp(entry.expire_ms))
            revocation.expired = entry.expire_ms <= wall_clock_ms()
        return revocation

    def candidates(self, request: Any, scope: DomainScope) -> Sequence[str]:
        """Returns the names of all revocations in the scope. Raises `InvalidWrite` for an invalid principal."""
        if request.principal:
            identity_subject(request.principal)
        return super().candidates(request, scope)

    def matches(self, request: Any, resource: revocation_pb2.Revocation) -> bool:
        """Returns whether a revocation matches the list request's filters."""
        principals = ("", *revoked_principals(self._state, *self.kind.parse_name(resource.name)))
        return request.principal in principals and (request.show_expired or not resource.expired)

    def _require_in_subtree(self, domain: str) -> None:
        authority = self._state.authority
        if not authority.is_within(domain, self._own_domain):
            record = authority.records.get(domain)
            raise DomainOutOfScope(
                f"domain {domain} is not {self._own_domain} or one of its subdomains; send the "
                f"request to {record.controller if record is not None else 'its controller'} or a "
                "controller upstream of it",
                domain=domain,
            )

    def _check_quota(self, domain: str, subject: str) -> None:
        if not self._replica.revocations.has_capacity(domain, subject):
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "TOO_MANY_REVOCATIONS",
                f"domain {domain} has reached the limit of {MAX_ACTIVE_REVOCATIONS} active "
                "revocations; rotate its CA to invalidate all certificates that the CA issued",
                {"domain": domain},
            )

    def _parent_domain(self, domain: str) -> str:
        """Returns a domain's parent, the domain itself for the root, or an empty string for an unknown domain."""
        record = self._state.authority.records.get(domain)
        return record.parent or domain if record is not None else ""
