"""RotationService: starts, advances and inspects CA rotations.

A domain's CA record has a single writer: the parent's controller, which also signs the CA. Operator requests and
automatic signing therefore never conflict, and a disconnected region can still rotate its zones' CAs.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from cryptography import x509

from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, get_current_identity
from controller.auth.identities import ClientIdentity
from controller.auth.methods import create_response, method_for_request
from controller.auth.roles import Role
from controller.features.rotation import phases
from controller.features.rotation.descendants import describe_descendant_ca, list_successors
from controller.features.rotation.phases import RotationStep
from controller.features.rotation.status import build_rotation_status, read_pending_csr
from controller.features.rotation.users import UserTracker
from controller.fleet.audit.entries import audit_forwarding, write_audit
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.state_view import StateView, optional_ms, summarize_names
from controller.fleet.trust import (
    DomainTrust,
    audit_record,
    has_rotated,
    read_domain_trust,
    resolve_issuer_chain,
    trust_key,
)
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import Forwarder, WriteContext
from controller.rpc.request_fields import check_enums
from controller.rpc.services import ServicePart
from controller.rpc.writes import generate_id, write
from controller.scheduling.steady_clock import utc_now, wall_clock_ms
from federation.errors import DomainOutOfScope, InvalidField, NotFound, WrongState
from federation.limits.values import check_id
from federation.state.retirement import find_retirement
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.ca import verify_csr
from souverix.trust.certificates import (
    ca_domain_path,
    certificate_identity,
    compute_certificate_key_hash,
    find_issuer,
    parse_der,
    to_der,
    verify_ca_chain,
)
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import Credentials
from souverix.trust.generations import get_generation, highest_generation, next_generation
from souverix.trust.root_ca_rotation import find_reachable_roots
from souverix.v1 import rotation_pb2

#: Length of a rotation ID, in hexadecimal digits.
ID_DIGITS = 16

#: Maximum number of stragglers listed in an error or audit entry.
MAX_LISTED_NAMES = 10

#: A function from (state, current trust, time in ms) to the updated CA record and a summary of the skipped stragglers.
CaRecordChange = Callable[[StateView, DomainTrust, int], tuple[CertificateAuthority, str]]


class RotationNotReady(WrongState):
    """The step could lock out stragglers. The operator must wait for them or force the step."""

    reason = "ROTATION_NOT_READY"


class CallerLockedOut(WrongState):
    """The step would invalidate the caller's own certificate. The caller must replace it first or force the step."""

    reason = "ROTATION_LOCKS_CALLER_OUT"


class RotationService(ServicePart):
    """Implements the RotationService RPCs. `authenticator` is None if TLS is disabled."""

    def __init__(
        self, replica: Replica, forwarder: Forwarder, authenticator: CertificateAuthenticator | None, users: UserTracker
    ) -> None:
        super().__init__(replica)
        self._forwarder = forwarder
        self._authenticator = authenticator
        self._users = users

    async def start_rotation(
        self, request: rotation_pb2.StartRotationRequest, caller: Caller
    ) -> rotation_pb2.StartRotationResponse:
        """Starts a rotation. Raises `InvalidField` if the compromise time or the new root is invalid."""
        compromised_ms = optional_ms(request, "compromise_time")
        if compromised_ms is not None and not 0 < compromised_ms <= wall_clock_ms():
            raise InvalidField("compromise_time", "must be in the past, and after 1970")
        rotation_id = generate_id(caller, request.request_id, ID_DIGITS)

        def start(_: StateView, trust: DomainTrust, now_ms: int) -> tuple[CertificateAuthority, str]:
            if not request.HasField("new_root"):
                return phases.start_ca_rotation(trust, rotation_id, now_ms, compromised_ms), ""
            roots = trust.roots or self._credentials().roots
            self._check_new_root(trust, roots, request.new_root)
            ca_record = phases.start_root_rotation(trust, rotation_id, now_ms, compromised_ms, roots, request.new_root)
            return ca_record, ""

        reply: rotation_pb2.StartRotationResponse = await self._apply_change(request, caller, start)
        return reply

    async def sign_rotation(
        self, request: rotation_pb2.SignRotationRequest, caller: Caller
    ) -> rotation_pb2.SignRotationResponse:
        """Stores the new CA's externally signed certificate.

        Raises `InvalidField` if the certificate is invalid or does not match the new CA key.
        """

        def sign(state_view: StateView, trust: DomainTrust, _: int) -> tuple[CertificateAuthority, str]:
            with _raise_as_invalid_field("certificate"):
                certificate = parse_der(request.certificate)
                known_cas = self._credentials().ca_chain
                chain = (certificate, *resolve_issuer_chain(state_view, certificate, known_cas))
                self._check_ca_chain(trust, chain, self._credentials().roots, "certificate")
                csr = read_pending_csr(state_view, trust)
                if csr and verify_csr(csr) != certificate.public_key():
                    raise InvalidField("certificate", "does not match the key that the controller generated")
            parent_trust = read_domain_trust(state_view, certificate_identity(chain[1]).domain)
            if parent_trust is not None and parent_trust.is_withdrawn(chain[1]):
                raise InvalidField("certificate", "is signed by a withdrawn CA")
            ca_record = phases.add_signed_ca(trust, certificate)
            _check_generation(trust, certificate, "certificate")
            return ca_record, ""

        reply: rotation_pb2.SignRotationResponse = await self._apply_change(request, caller, sign)
        return reply

    async def advance_rotation(
        self, request: rotation_pb2.AdvanceRotationRequest, caller: Caller
    ) -> rotation_pb2.AdvanceRotationResponse:
        """Switches, finishes or rolls back a rotation.

        Raises `RotationNotReady` if stragglers block the step, or `InvalidField` if no step is given.
        """
        check_enums(request)
        if not request.step:
            raise InvalidField("step", "is required")
        step = RotationStep(request.step)

        def advance(state_view: StateView, trust: DomainTrust, now_ms: int) -> tuple[CertificateAuthority, str]:
            if step is RotationStep.ROLL_BACK or not phases.is_step_allowed(trust, step):
                return phases.apply_step(trust, step, now_ms), ""
            stragglers = self._build_status(state_view, trust).stragglers
            blocker_count = stragglers.blocking_count + (not request.skip_offline) * stragglers.offline_count
            principals = [
                straggler.principal + ("" if straggler.domain == request.domain else f" in {straggler.domain}")
                for straggler in stragglers.listed
            ]
            names = summarize_names(principals, MAX_LISTED_NAMES)
            if blocker_count and not request.force:
                raise RotationNotReady(
                    f"the CA rotation for {request.domain} is still waiting for {names}; run "
                    f"`souverixctl get rotation {request.domain}` for details",
                    domain=request.domain,
                )
            return phases.apply_step(trust, step, now_ms), names

        reply: rotation_pb2.AdvanceRotationResponse = await self._apply_change(request, caller, advance)
        return reply

    async def get_rotation(
        self, request: rotation_pb2.GetRotationRequest, caller: Caller
    ) -> rotation_pb2.GetRotationResponse:
        """Returns the status of a domain's CA rotation.

        Raises `DomainOutOfScope` for a domain outside this controller's subtree, whose progress it cannot fully see.
        """
        domain = self._require_domain(request.domain or self._own_domain)
        if not self._state.authority.is_within(domain, self._own_domain):
            raise DomainOutOfScope(
                f"domain {domain} is not {self._own_domain} or one of its subdomains; send the "
                "request to its controller or a controller upstream of it",
                domain=domain,
            )
        status = self._build_status(self._state, self._read_trust(self._state, domain))
        return rotation_pb2.GetRotationResponse(rotation=status)

    async def get_trust_bundle(
        self, request: rotation_pb2.GetTrustBundleRequest, caller: Caller
    ) -> rotation_pb2.GetTrustBundleResponse:
        """Returns the trust bundle and the downstream CAs, and records which CAs the caller has installed.

        Raises `JournalClosed` on a standby.
        """
        self._replica.require_leader()
        if isinstance(client := get_current_identity(), ClientIdentity) and request.HasField("held"):
            self._users.record_client(client, request.held)
        bundle = self._authenticator.trust_bundle() if self._authenticator else None
        reply = rotation_pb2.GetTrustBundleResponse(bundle=bundle)
        if self._authenticator is None:
            return reply
        own_ca = self._credentials().ca_chain[0]
        tree = self._state.authority
        for domain in (*tree.list_subtree(self._own_domain), *tree.retired):
            await asyncio.sleep(0)
            if (
                (domain in tree.retired or has_rotated(self._state, domain))
                and any(
                    self._replica.authorizer.allows(Role.VIEWER, caller, site)
                    for site in (domain, *list_successors(self._state, domain))
                )
                and (path := describe_descendant_ca(self._state, own_ca, domain))
            ):
                reply.descendants.append(path)
        return reply

    async def _apply_change(self, request: Any, caller: Caller, change: CaRecordChange) -> Any:
        """Applies `change` to a domain's CA record, forwarding the request to the parent's controller if necessary.

        Propagates errors from `rpc.writes.write`.
        """
        table, domain = self._state.authority, self._require_domain(request.domain)
        parent = table.records[domain].parent
        if not parent:
            self._replica.authorizer.require(Role.FLEET_ADMIN, method_for_request(request), caller, domain)
        writer = delivering_controller(table, parent or domain)
        if writer and writer != self._state.controller:
            self._replica.require_leader()
            if not request.validate_only:
                entry = caller.audit_record(method_for_request(request), request, resource=f"domains/{domain}")
                await self._replica.journal().submit(lambda proposal: audit_forwarding(proposal, entry, domain, writer))
            serialized_request = request.SerializeToString()
            reply = create_response(request)
            reply.ParseFromString(
                await self._forwarder.forward(writer, method_for_request(request), serialized_request, caller)
            )
            return reply
        # A forwarded request comes from an upstream user, whose certificate is not affected by this rotation.
        client = None if caller.via else get_current_identity()

        def decide(context: WriteContext) -> None:
            proposal = context.proposal
            ca_record, skipped_stragglers = change(proposal, self._read_trust(proposal, domain), proposal.wall_ms)
            if isinstance(client, ClientIdentity) and not getattr(request, "force", False):
                _check_caller_keeps_access(client, ca_record)
            context.write(*trust_key(domain), ca_record)
            record = audit_record(ca_record, context.principal, caller.source, skipped_stragglers)
            record.MergeFrom(caller.audit_record(record.action))
            write_audit(proposal, record, domain=parent or domain)

        def fill_reply(state_view: StateView, reply: Any) -> None:
            reply.rotation.CopyFrom(self._build_status(state_view, self._read_trust(state_view, domain)))

        resource = f"domains/{domain}"
        return await write(
            self._replica, request, caller, parent or domain, resource, decide, fill_reply, needs_authority=False
        )

    def _require_domain(self, domain: str) -> str:
        retirement = find_retirement(self._state, check_id(domain, "domain"))
        if retirement is not None and retirement.successor:
            raise NotFound(
                f"domain {domain} has moved to {retirement.successor}, which now uses its CA key",
                domain=domain,
                next_step=f"run the command for {retirement.successor} instead",
            )
        if domain not in self._state.authority.records:
            raise NotFound(f"domain {domain} not found", domain=domain)
        return domain

    def _credentials(self) -> Credentials:
        if self._authenticator is None:
            raise WrongState("this controller runs without TLS, so it has no CA to rotate")
        return self._authenticator.credentials.current

    def _read_trust(self, state_view: StateView, domain: str) -> DomainTrust:
        """Returns a domain's CA record. A missing record for the local domain is derived from the certificate chain."""
        trust = read_domain_trust(state_view, domain)
        if trust is None and domain == self._own_domain:
            certificates = [to_der(ca) for ca in self._credentials().ca_chain[:-1][:1]]
            trust = DomainTrust.parse(CertificateAuthority(domain=domain, certificates=certificates))
        if trust is None or not trust.certificates:
            raise WrongState(f"no CA found for domain {domain}", domain=domain)
        return trust

    def _build_status(self, state_view: StateView, trust: DomainTrust) -> rotation_pb2.Rotation:
        reachable = get_current_freshness(self._replica).is_reachable
        status = build_rotation_status(
            state_view, trust, lambda domain: domain == self._own_domain or reachable(domain) is True
        )
        if not status.roots and not self._state.authority.records[status.domain].parent:
            status.roots.extend(map(to_der, self._credentials().roots))
        return status

    def _check_new_root(
        self, trust: DomainTrust, roots: tuple[x509.Certificate, ...], new_root: rotation_pb2.NewRoot
    ) -> None:
        """Raises `InvalidField` unless the new root is endorsed by a trusted root and certifies the active CA key."""
        if self._state.authority.records[trust.record.domain].parent:
            raise InvalidField("new_root", "can only be set for the root domain")
        with _raise_as_invalid_field("new_root"):
            root, ca = parse_der(new_root.rotation.next), parse_der(new_root.ca_certificate)
            if root not in find_reachable_roots(roots, [new_root.rotation]):
                raise InvalidField("new_root", "is not signed by a currently trusted root")
            if certificate_identity(root) != certificate_identity(roots[0]) or not find_issuer(root, [root]):
                raise InvalidField(
                    "new_root", f"must be self-signed and have the identity {certificate_identity(roots[0])}"
                )
            if compute_certificate_key_hash(root) in (*map(compute_certificate_key_hash, roots), *trust.withdrawn):
                raise InvalidField("new_root", "reuses a current or former root key; generate a new key")
            self._check_ca_chain(trust, (ca, root), (root,), "new_root")
        if ca.public_key() != trust.certificates[0].public_key():
            raise InvalidField("new_root", "must include a certificate for the active CA key")
        if not trust.is_withdrawn(ca):
            _check_generation(trust, ca, "new_root")

    def _check_ca_chain(
        self, trust: DomainTrust, chain: tuple[x509.Certificate, ...], roots: tuple[x509.Certificate, ...], field: str
    ) -> None:
        """Raises `InvalidField` or `CertificateRejected` unless `chain` is a valid CA chain for the domain."""
        verified_chain = verify_ca_chain(chain, roots, utc_now())
        path = self._state.authority.get_path(trust.record.domain)
        if (
            certificate_identity(chain[0]) != certificate_identity(trust.certificates[0])
            or ca_domain_path(verified_chain) != path
        ):
            raise InvalidField(field, f"is not a CA certificate for {' > '.join(path or ())}")


def _check_generation(trust: DomainTrust, certificate: x509.Certificate, field: str) -> None:
    """Raises `InvalidField` unless a new CA outranks a compromised one, or keeps the generation of any other."""
    generation, now = get_generation(certificate), utc_now()
    if trust.is_withdrawn(trust.certificates[0]):
        is_valid = generation > highest_generation(trust.certificates, now)
        expected = next_generation(trust.certificates, now)
    else:
        expected = highest_generation(trust.certificates[:1], now)
        is_valid = generation == expected
    if not is_valid:
        raise InvalidField(
            field, f"has the wrong CA generation ({generation}); issue it with `pki issue-ca --generation {expected}`"
        )


def _check_caller_keeps_access(client: ClientIdentity, ca_record: CertificateAuthority) -> None:
    if client.issuer_key in DomainTrust.parse(ca_record).withdrawn:
        raise CallerLockedOut(
            f"this step would invalidate your own certificate ({client.principal}); obtain a new certificate first",
            domain=ca_record.domain,
        )


@contextlib.contextmanager
def _raise_as_invalid_field(field: str) -> Iterator[None]:
    try:
        yield
    except CertificateRejected as error:
        raise InvalidField(field, f"is not valid: {error}") from error
