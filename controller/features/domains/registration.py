"""RegisterChild: adds a child controller whose keys were created elsewhere, for example with an offline CA.

Configuration management tools may repeat this RPC for years with the original files. A repeated request therefore never
changes the child's recorded state: it does not grant a key, replace a CA or reset a setting. With `replace`, only
a key that the child has never had causes a replacement, so that request is also safe to repeat.
"""

import copy
from dataclasses import replace

from cryptography import x509

from controller.auth.caller import Caller
from controller.features.domains.api import (
    check_depth_limit,
    check_new_spec,
    require_no_lost_domain,
    require_unused_domain_id,
)
from controller.features.domains.governance import check_sync, write_domain
from controller.fleet.replacement import has_used_keys, write_replacement
from controller.fleet.skew.builds import publish_build, record_joined_build
from controller.fleet.skew_admission import require_override
from controller.fleet.trust import DomainTrust, read_domain_trust, trust_key, trust_on_path
from controller.fleet.twin.domain import check_domain
from controller.pki.ca_files import TreePosition, check_position
from controller.pki.signing import check_public_key
from controller.replica.children import build_child_declaration, check_child_level, id_conflict_reason
from controller.replica.data_levels import find_join_skew
from controller.replica.declared_children import check_can_attach, choose_level, is_declared_child, write_attachment
from controller.replica.node_rules import NEW_ID_HINT, OPERATE, check_autonomy
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import utc_now
from controller.sync.pending_grants import PendingGrants, require_no_lost_child
from controller.sync.revocation_notice import require_not_revoked
from federation.errors import AlreadyExists, InvalidField, NotFound, WrongState
from federation.events.chain import compute_key_id
from federation.limits.values import check_id, check_text
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_child
from souverix.formatting import enum_field_name
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.certificates import certificate_identity, compute_certificate_key_hash, has_tls_key, parse_der
from souverix.trust.errors import TrustError
from souverix.trust.generations import get_generation, highest_generation, next_generation
from souverix.trust.identity import Kind
from souverix.v1 import domain_pb2
from souverix.v1.build_pb2 import Build

_REPLACE_HINT = "to replace the controller, pass --replace with a new key and a new CA"


class ChildRegistration(ServicePart):
    """Implements RegisterChild."""

    def __init__(self, replica: Replica, grants: PendingGrants | None = None) -> None:
        super().__init__(replica)
        self._grants = grants

    async def register_child(
        self, request: domain_pb2.RegisterChildRequest, caller: Caller
    ) -> domain_pb2.RegisterChildResponse:
        """Registers a child controller, or confirms that it is already registered.

        Raises `InvalidWrite` for an invalid request, `NotFound` for an unknown parent, `AlreadyExists` if an ID is in
        use or the request does not match the registered child, `WrongState` for a revoked key or parent, and
        `VersionSkew` if the child is too old for the data that it would receive.
        """
        # Store the default in the request, which may be forwarded to another domain's controller.
        request.spec.parent = request.spec.parent or self._own_domain
        child = _parse_declaration(self._state, request)
        domain, parent = child.domain, child.spec.parent
        ca = _parse_ca(request.ca_certificate, domain) if request.ca_certificate else None
        if not self._is_registered(child):
            if request.replace:
                raise NotFound(f"{parent} has no child {domain} with the controller {child.controller}", domain=domain)
            # Also check before forwarding, because an upstream controller knows more IDs than the parent.
            self._check_ids_are_free(child)
        skew_details: dict[str, str] = {}
        if request.replace or not self._is_registered(child):
            await require_not_revoked(self._replica)
            build = Build(feature_level=request.feature_level)
            if request.feature_level and (skew := await find_join_skew(self._replica, domain, parent, build)):
                skew_details = require_override([skew], has_override=caller.allows_version_skew)

        def decide(context: WriteContext) -> None:
            context.add_audit_details(skew_details)
            if self._is_registered(child):
                if request.replace and not has_used_keys(context.proposal, domain, child.public_key, None):
                    caller.require_restore_proof("replace a child controller")
                    self._replace(context, child, ca, request.reason)
                    self._record_builds(context, request, caller)
                    return
                self._check_matches_registration(child, request)
            else:
                caller.require_restore_proof("register a child controller")
                self._check_matches_declaration(request)
                self._add_child(context, child)
                self._record_builds(context, request, caller)
            if ca is None:
                return
            if (trust := read_domain_trust(context.proposal, domain)) is not None:
                _check_ca_is_known(ca, trust)
                return
            check_autonomy(context, OPERATE, parent)
            self._verify_ca(ca, child)
            ca_record = CertificateAuthority(domain=domain, certificates=[request.ca_certificate])
            context.write(*trust_key(domain), ca_record)

        reply: domain_pb2.RegisterChildResponse
        reply = await write_domain(self._replica, request, caller, domain, decide, parent)
        return reply

    def _record_builds(self, context: WriteContext, request: domain_pb2.RegisterChildRequest, caller: Caller) -> None:
        """Records the builds of both ends of the new link as a join does, if the request names the child's level."""
        if request.feature_level:
            build = Build(feature_level=request.feature_level)
            record_joined_build(context.proposal, request.domain_id, build, principal=caller.principal)
            publish_build(context.proposal, self._replica.controller_build)

    def _is_registered(self, child: DomainDeclaration) -> bool:
        record = self._state.authority.records.get(child.domain)
        return record is not None and record.parent == child.spec.parent and record.controller == child.controller

    def _check_ids_are_free(self, child: DomainDeclaration) -> None:
        if is_declared_child(self._state, child.domain, child.spec.parent):
            check_can_attach(self._state, child.domain, child.controller, child.level)
        elif reason := id_conflict_reason(self._state, child.domain, child.controller, child.spec.parent):
            raise AlreadyExists(reason, domain=child.domain, next_step=NEW_ID_HINT)

    def _check_matches_declaration(self, request: domain_pb2.RegisterChildRequest) -> None:
        """Raises `WrongState` if the request has other settings than its waiting domain, which would keep its own."""
        record = self._state.authority.records.get(request.domain_id)
        if record is None or not record.awaits_controller:
            return
        sync = copy.copy(request.sync)
        sync.overrides_settings = record.sync.overrides_settings  # Output only.
        if (request.HasField("autonomy") and request.autonomy != record.autonomy) or (
            request.HasField("sync") and sync != record.sync
        ):
            raise WrongState(
                f"domain {record.domain} was declared with another autonomy or sync strategy",
                domain=record.domain,
                next_step="omit these options, and change the domain's file or use `souverixctl set authority`",
            )

    def _add_child(self, context: WriteContext, child: DomainDeclaration) -> None:
        """Validates a new child controller, and adds its records to the pending write."""
        table, parent = self._state.authority, child.spec.parent
        check_domain(context.proposal, parent)
        check_autonomy(context, OPERATE, parent)
        self._check_ids_are_free(child)
        require_no_lost_domain(self._replica, child.domain)
        if not table.records[parent].controller:
            raise InvalidField("spec.parent", f"is {parent}, which has no controller to sync with")
        if child.master_of_record not in (child.controller, *table.controllers_on_path(parent)):
            raise InvalidField("master_of_record", "must be the child or an upstream controller")
        if is_declared_child(context.proposal, child.domain, parent):
            require_no_lost_child(self._replica, self._grants, child.domain)
            write_attachment(context.write, context.proposal, child, ())
            return
        require_unused_domain_id(context.proposal, child.domain, parent)
        check_depth_limit(self._state, parent)
        declare_child(context.write, child, (), table.get_term(parent), context.proposal.wall_ms)

    def _replace(
        self, context: WriteContext, child: DomainDeclaration, ca: x509.Certificate | None, reason: str
    ) -> None:
        """Validates a registered child's new CA, and adds the replacement of its keys to the pending write."""
        proposal, domain, key = context.proposal, child.domain, child.public_key
        trust = read_domain_trust(proposal, domain)
        if ca is not None:
            self._verify_ca(ca, child)
        if trust is not None:
            if ca is None or has_used_keys(proposal, domain, key, ca):
                raise InvalidField("ca_certificate", "must be a CA with a new key")
            now = utc_now()
            if get_generation(ca) <= highest_generation(trust.known_cas, now):
                raise InvalidField(
                    "ca_certificate",
                    "must have a higher generation than the old CA, so that clients reject the old host; "
                    f"issue it with --generation {next_generation(trust.known_cas, now)}",
                )
        write_replacement(context.write, proposal, domain, key, ca, rotation_id=compute_key_id(key), reason=reason)

    def _check_matches_registration(self, child: DomainDeclaration, request: domain_pb2.RegisterChildRequest) -> None:
        """Checks that a request describes the registered child. A key that has since been changed still matches."""
        state, domain, controller = self._state, child.domain, child.controller
        entitlements = state.keys.entitlements(controller, compute_key_id(child.public_key))
        incarnations = [grant.first_incarnation for grant in entitlements if grant.domain == domain]
        if not incarnations:
            raise AlreadyExists(
                f"{controller} is already registered with a different public key",
                domain=domain,
                next_step=_REPLACE_HINT,
            )
        revoked_incarnation = state.validity.restrictions.revoked_incarnation(controller)
        if revoked_incarnation and max(incarnations) <= revoked_incarnation:
            raise WrongState(f"this key of {controller} was revoked", domain=domain, next_step=_REPLACE_HINT)
        record = state.authority.records[domain]
        if request.level and request.level != record.level:
            level = enum_field_name(record, "level").lower()
            raise AlreadyExists(
                f"{domain} is already registered with level {level}, which cannot be changed",
                domain=domain,
                next_step=f"run the command again with --level {level}",
            )

    def _verify_ca(self, ca: x509.Certificate, child: DomainDeclaration) -> None:
        """Raises `InvalidField` unless the CA chains to a root through the active CAs of the child's ancestors."""
        if self._replica.credentials is None:
            return  # A plaintext controller has no roots to verify against.
        credentials, parent = self._replica.credentials.current, child.spec.parent
        ancestor_trust = trust_on_path(self._state, parent)
        published_certificates = [certificate for trust in ancestor_trust for certificate in trust.certificates]

        def is_active(certificate: x509.Certificate) -> bool:
            return not any(trust.is_withdrawn(certificate) for trust in ancestor_trust)

        position = TreePosition(
            path=(*(self._state.authority.get_path(parent) or ()), child.domain),
            roots=tuple(filter(is_active, credentials.roots)),
            known=list(filter(is_active, [*published_certificates, *credentials.ca_chain])),
        )
        try:
            check_position(ca, position)
        except TrustError as error:
            raise InvalidField(
                "ca_certificate", f"is not a valid CA issued by an active CA of {parent}: {error}"
            ) from error


def _parse_declaration(state: FederationState, request: domain_pb2.RegisterChildRequest) -> DomainDeclaration:
    """Validates a request and fills in the defaults. Raises `InvalidWrite`, or `NotFound` for an unknown parent."""
    domain = check_id(request.domain_id, "domain_id")
    parent = check_id(request.spec.parent, "spec.parent")
    check_new_spec(request.spec)
    check_sync(request.sync)
    check_text(request.reason, "reason")
    check_public_key("public_key", request.public_key)
    check_child_level(request.level, "level")
    reason = request.reason or "registered with its public key"
    check_domain(state, parent)
    level = choose_level(state, domain, request.level)
    child = build_child_declaration(domain, state.authority.records[parent], request.public_key, level, reason)
    child.spec.MergeFrom(request.spec)
    controller = check_id(request.controller or child.controller, "controller")
    if request.HasField("autonomy"):
        child = replace(child, autonomy=request.autonomy)
    if request.HasField("sync"):
        sync = copy.copy(request.sync)
        sync.overrides_settings = False  # Output only.
        child = replace(child, sync=sync)
    return replace(child, controller=controller, master_of_record=request.master_of_record or controller)


def _parse_ca(der: bytes, domain: str) -> x509.Certificate:
    """Returns a domain's CA certificate, not yet verified. Raises `InvalidField`."""
    try:
        certificate = parse_der(der)
        identity = certificate_identity(certificate)
    except TrustError as error:
        raise InvalidField("ca_certificate", f"is invalid: {error}") from error
    if identity.kind is not Kind.CA or identity.domain != domain or not has_tls_key(certificate):
        raise InvalidField("ca_certificate", f"is not a CA certificate of {domain}")
    return certificate


def _check_ca_is_known(ca: x509.Certificate, trust: DomainTrust) -> None:
    """Raises `AlreadyExists` if the domain has never had this CA."""
    if trust.is_foreign_key(compute_certificate_key_hash(ca)):
        raise AlreadyExists(
            f"{trust.record.domain} is already registered with a different CA",
            domain=trust.record.domain,
            next_step="to replace a CA, use `souverixctl pki rotation`",
        )
