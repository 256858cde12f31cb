"""RotationService. One controller writes a domain's authorities: the one above it, which also signs them.

So a call and a signature never overwrite each other, and a region rotates its zones' authorities while it is cut off.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from cryptography import x509

from controller.auth.caller import Caller
from controller.auth.client_identity import CertificateAuthenticator, current_identity
from controller.auth.identities import ClientIdentity
from controller.auth.methods import create_response, method_for_request
from controller.auth.roles import Role
from controller.features.rotation import phases
from controller.features.rotation.people import People
from controller.features.rotation.phases import Step
from controller.features.rotation.status import request_of, status_of
from controller.fleet.audit.entries import write_audit
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.facts import Facts, optional_ms, summarize_names
from controller.fleet.trust import (
    DomainTrust,
    audit_record,
    read_domain_trust,
    resolve_issuer_chain,
    trust_key,
)
from controller.fleet.twin.fields import check_id
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import Forwarder, WriteContext
from controller.rpc.request_fields import check_enums
from controller.rpc.services import ServicePart
from controller.rpc.writes import generate_id, write
from controller.scheduling.steady_clock import utc_now, wall_clock_ms
from federation.errors import DomainOutOfScope, InvalidField, NotFound, WrongState
from federation.state.retirement import find_retirement
from souverix.internal.v1.facts_pb2 import CertificateAuthority
from souverix.trust.authority import verify_csr
from souverix.trust.certificates import (
    identity_of,
    issuer_among,
    key_hash_of,
    parse_der,
    path_of,
    to_der,
    verify_authorities,
)
from souverix.trust.errors import CertificateRefused
from souverix.trust.files import Credentials
from souverix.trust.succession import successors
from souverix.v1 import rotation_pb2

#: Hexadecimal digits in the id of a rotation.
ID_DIGITS = 16

#: How many stragglers a refusal or an audit entry names.
MAX_NAMED = 10

#: Returns the fact after a call, from the facts and the time before it; and who is left behind.
Change = Callable[[Facts, DomainTrust, int], tuple[CertificateAuthority, str]]


class RotationNotReady(WrongState):
    """The step could lock somebody out. Wait for them, or force it."""

    reason = "ROTATION_NOT_READY"


class CallerLockedOut(WrongState):
    """The caller's own certificate would be refused afterwards. Get another one first, or force the step."""

    reason = "ROTATION_LOCKS_CALLER_OUT"


class RotationService(ServicePart):
    """The service of one replica. `authenticator` is None without TLS."""

    def __init__(
        self,
        replica: Replica,
        forwarder: Forwarder,
        authenticator: CertificateAuthenticator | None,
        people: People,
    ) -> None:
        super().__init__(replica)
        self._forwarder = forwarder
        self._authenticator = authenticator
        self._people = people

    async def start_rotation(
        self, request: rotation_pb2.StartRotationRequest, caller: Caller
    ) -> rotation_pb2.StartRotationResponse:
        """Begins a rotation. Raises `InvalidField` for a time in the future, and for a new root that is not valid."""
        stolen_ms = optional_ms(request, "compromise_time")
        if stolen_ms is not None and not 0 < stolen_ms <= wall_clock_ms():
            raise InvalidField("compromise_time", "must be in the past, and after 1970")
        rotation_id = generate_id(caller, request.request_id, ID_DIGITS)

        def start(_: Facts, trust: DomainTrust, now_ms: int) -> tuple[CertificateAuthority, str]:
            if not request.HasField("new_root"):
                return phases.started(trust, rotation_id, now_ms, stolen_ms), ""
            roots = trust.roots or self._credentials().roots
            self._check_new_root(trust, roots, request.new_root)
            fact = phases.started_for_root(
                trust, rotation_id, now_ms, stolen_ms, roots, request.new_root
            )
            return fact, ""

        reply: rotation_pb2.StartRotationResponse = await self._change(request, caller, start)
        return reply

    async def sign_rotation(
        self, request: rotation_pb2.SignRotationRequest, caller: Caller
    ) -> rotation_pb2.SignRotationResponse:
        """Gives the new authority its certificate. Raises `InvalidField` if that is not valid, or for another key."""

        def sign(facts: Facts, trust: DomainTrust, _: int) -> tuple[CertificateAuthority, str]:
            with _as_invalid("certificate"):
                certificate = parse_der(request.certificate)
                known = self._credentials().authorities
                chain = (certificate, *resolve_issuer_chain(facts, certificate, known))
                self._check_authority(trust, chain, self._credentials().roots, "certificate")
                requested = request_of(facts, trust)
                if requested and verify_csr(requested) != certificate.public_key():
                    raise InvalidField("certificate", "is not for the key that the controller made")
            above = read_domain_trust(facts, identity_of(chain[1]).domain)
            if above is not None and above.is_withdrawn(chain[1]):
                raise InvalidField("certificate", "is signed by an authority that is withdrawn")
            return phases.signed(trust, certificate), ""

        reply: rotation_pb2.SignRotationResponse = await self._change(request, caller, sign)
        return reply

    async def advance_rotation(
        self, request: rotation_pb2.AdvanceRotationRequest, caller: Caller
    ) -> rotation_pb2.AdvanceRotationResponse:
        """Makes a step. Raises `RotationNotReady`, and `InvalidField` without a step."""
        check_enums(request)
        if not request.step:
            raise InvalidField("step", "is required")
        step = Step(request.step)

        def advance(
            facts: Facts, trust: DomainTrust, now_ms: int
        ) -> tuple[CertificateAuthority, str]:
            if step is Step.ROLL_BACK or not phases.allows(trust, step):
                return phases.advanced(trust, step, now_ms), ""
            stragglers = self._status(facts, trust).stragglers
            count = (
                stragglers.blocking_count + (not request.skip_offline) * stragglers.offline_count
            )
            names = summarize_names([each.principal for each in stragglers.listed], MAX_NAMED)
            if count and not request.force:
                raise RotationNotReady(
                    f"not everybody has followed the rotation of {request.domain}: {names}; "
                    f"`souverixctl get rotation {request.domain}` tells why",
                    domain=request.domain,
                )
            return phases.advanced(trust, step, now_ms), names

        reply: rotation_pb2.AdvanceRotationResponse = await self._change(request, caller, advance)
        return reply

    async def get_rotation(
        self, request: rotation_pb2.GetRotationRequest, caller: Caller
    ) -> rotation_pb2.GetRotationResponse:
        """Returns the status. Raises `DomainOutOfScope` for a domain above, of whose other children nothing is known here."""
        domain = self._known(request.domain or self._own_domain)
        if not self._state.authority.is_within(domain, self._own_domain):
            raise DomainOutOfScope(
                f"domain {domain} is neither {self._own_domain} nor below it: ask its controller, or one above that",
                domain=domain,
            )
        status = self._status(self._state, self._trust(self._state, domain))
        return rotation_pb2.GetRotationResponse(rotation=status)

    async def get_trust_bundle(
        self, request: rotation_pb2.GetTrustBundleRequest, caller: Caller
    ) -> rotation_pb2.GetTrustBundleResponse:
        """Returns the bundle, and notes what the caller has. Raises `JournalClosed` on a standby."""
        self._replica.require_leader()
        if isinstance(client := current_identity(), ClientIdentity) and request.HasField("held"):
            self._people.note(client, request.held)
        bundle = self._authenticator.trust_bundle() if self._authenticator else None
        return rotation_pb2.GetTrustBundleResponse(bundle=bundle)

    async def _change(self, request: Any, caller: Caller, change: Change) -> Any:
        """Makes a write at the controller above the request's domain. Raises what `rpc.writes.write` raises."""
        table, domain = self._state.authority, self._known(request.domain)
        parent = table.records[domain].parent
        if not parent:
            self._replica.authorizer.require(
                Role.FLEET_ADMIN, method_for_request(request), caller, domain
            )
        writer = delivering_controller(table, parent or domain)
        if writer and writer != self._state.controller:
            self._replica.require_leader()
            sent = request.SerializeToString()
            reply = create_response(request)
            reply.ParseFromString(
                await self._forwarder.forward(writer, method_for_request(request), sent, caller)
            )
            return reply
        # A forwarded call is of somebody above, whose certificate this rotation does not concern.
        client = None if caller.via else current_identity()

        def decide(context: WriteContext) -> None:
            proposal = context.proposal
            fact, left_behind = change(proposal, self._trust(proposal, domain), proposal.wall_ms)
            if isinstance(client, ClientIdentity) and not getattr(request, "force", False):
                _check_caller(client, fact)
            context.write(*trust_key(domain), fact)
            record = audit_record(fact, context.principal, caller.source, left_behind)
            record.MergeFrom(caller.audit_record(record.action))
            write_audit(proposal, record, domain=parent or domain)

        def show(facts: Facts, reply: Any) -> None:
            reply.rotation.CopyFrom(self._status(facts, self._trust(facts, domain)))

        resource = f"domains/{domain}"
        return await write(
            self._replica,
            request,
            caller,
            parent or domain,
            resource,
            decide,
            show,
            needs_authority=False,
        )

    def _known(self, domain: str) -> str:
        retirement = find_retirement(self._state, check_id(domain, "domain"))
        if retirement is not None and retirement.successor:
            raise NotFound(
                f"domain {domain} has moved, and {retirement.successor} has kept the key of its authority",
                domain=domain,
                next_step=f"repeat this for {retirement.successor}",
            )
        if domain not in self._state.authority.records:
            raise NotFound(f"domain {domain} is not known here", domain=domain)
        return domain

    def _credentials(self) -> Credentials:
        if self._authenticator is None:
            raise WrongState("this controller runs without TLS, so it has no authority to replace")
        return self._authenticator.credentials.current

    def _trust(self, facts: Facts, domain: str) -> DomainTrust:
        """Returns a domain's fact. The root's controller begins a missing one of its own from its chain."""
        trust = read_domain_trust(facts, domain)
        if trust is None and domain == self._own_domain:
            own = [to_der(each) for each in self._credentials().authorities[:-1][:1]]
            trust = DomainTrust.of(CertificateAuthority(domain=domain, certificates=own))
        if trust is None or not trust.certificates:
            raise WrongState(f"no certificate authority of {domain} is known here", domain=domain)
        return trust

    def _status(self, facts: Facts, trust: DomainTrust) -> rotation_pb2.Rotation:
        reachable = current_freshness(self._replica).reachable
        status = status_of(facts, trust, lambda d: d == self._own_domain or reachable(d) is True)
        if not status.roots and not self._state.authority.records[status.domain].parent:
            status.roots.extend(map(to_der, self._credentials().roots))
        return status

    def _check_new_root(
        self, trust: DomainTrust, roots: tuple[x509.Certificate, ...], new: rotation_pb2.NewRoot
    ) -> None:
        if self._state.authority.records[trust.fact.domain].parent:
            raise InvalidField("new_root", "is for the root's domain only")
        with _as_invalid("new_root"):
            root, authority = parse_der(new.succession.next), parse_der(new.ca_certificate)
            if root not in successors(roots, [new.succession]):
                raise InvalidField("new_root", "is not signed by a root that is trusted now")
            if identity_of(root) != identity_of(roots[0]) or not issuer_among(root, [root]):
                raise InvalidField("new_root", f"must be self-signed, as {identity_of(roots[0])}")
            if key_hash_of(root) in (*map(key_hash_of, roots), *trust.withdrawn):
                raise InvalidField("new_root", "has been a root already; make another")
            self._check_authority(trust, (authority, root), (root,), "new_root")
        if authority.public_key() != trust.certificates[0].public_key():
            raise InvalidField("new_root", "must sign the key of the authority that is in use")

    def _check_authority(
        self,
        trust: DomainTrust,
        chain: tuple[x509.Certificate, ...],
        roots: tuple[x509.Certificate, ...],
        field: str,
    ) -> None:
        """Raises `InvalidField` or `CertificateRefused` unless a chain begins with an authority of the domain."""
        verified = verify_authorities(chain, roots, utc_now())
        path = self._state.authority.path_of(trust.fact.domain)
        if identity_of(chain[0]) != identity_of(trust.certificates[0]) or path_of(verified) != path:
            raise InvalidField(field, f"is not for the authority of {' > '.join(path or ())}")


def _check_caller(client: ClientIdentity, fact: CertificateAuthority) -> None:
    if client.issuer_key in DomainTrust.of(fact).withdrawn:
        raise CallerLockedOut(
            f"the certificate of {client.principal} would be refused afterwards; get another one first",
            domain=fact.domain,
        )


@contextlib.contextmanager
def _as_invalid(field: str) -> Iterator[None]:
    try:
        yield
    except CertificateRefused as error:
        raise InvalidField(field, f"is not valid: {error}") from error
