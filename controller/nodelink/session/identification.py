"""Checks that an agent really is the agent of the node it names.

The checks are: the client certificate, the pinned key, the proof that the agent holds this key, and the certificate
that is bound to it. A failed check records an incident, but anybody can name any node. So the incident is the named
node's only if the caller has presented that node's certificate or key. Otherwise it is the caller's own.
"""

from __future__ import annotations

import hashlib
import time
from typing import NoReturn

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator, current_client
from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.domain_rules import domain_requiring_hardware_keys
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.facts import Home, home_of
from controller.nodelink.agent_keys import pinned_key
from controller.nodelink.handshake import (
    REJECTED_RETRY_S,
    ConnectionRejected,
    check_encryption_key,
    find_home,
    waiting,
)
from controller.nodelink.link import NOT_LEADER_MESSAGE, Link
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.report_events import highest_report
from controller.replica.journal import Journal
from controller.replica.node_rules import current_freshness
from federation.events.aspects import NODE_SPEC, TRUST_CHAIN
from federation.events.chain import compute_key_id
from souverix.agent.v1 import nodelink_pb2
from souverix.formatting import enum_name
from souverix.trust.agent_proofs import key_binding_message, proof_attachments, proof_message
from souverix.trust.certificates import parse_der, to_pem
from souverix.trust.errors import CertificateRefused
from souverix.trust.identity import Identity, Kind
from souverix.trust.keys import is_signed_by_tls_key
from souverix.v1 import node_pb2, reconnect_pb2

#: Longest accepted signature: ECDSA P-256 in DER has at most 72 bytes.
MAX_SIGNATURE_BYTES = 72


class Identification:
    """The checks of one handshake. `peer` is the agent's address; `relay` the id of its relay, or ""."""

    def __init__(
        self,
        link_manager: LinkManager,
        journal: Journal,
        hello: nodelink_pb2.AgentHello,
        peer: str,
        relay: str,
    ) -> None:
        self._link_manager = link_manager
        self.journal = journal
        self.hello = hello
        self._peer = peer
        self.relay = relay
        #: False if the node must still be enrolled.
        self.is_known = True
        #: Whether the caller has presented the named node's certificate or its pinned key. Without TLS, nobody has a
        #: name.
        self._is_own = current_client() is None
        #: The owner of the certificate that is bound to the agent's key. None without TLS.
        self.certificate_owner: ClientIdentity | None = None
        #: The node's key for secret values, or an empty message.
        self.encryption_key = reconnect_pb2.EncryptionKey()

    async def check_hello(self) -> Home:
        """Returns the node's home, or its future home if it must enroll. Raises `ConnectionRejected`."""
        link_manager, hello, now_s = self._link_manager, self.hello, time.monotonic()
        await self._check_client()
        facts = link_manager.replica.state
        try:
            home = find_home(facts, link_manager.controller, hello.node)
        except ConnectionRejected as refusal:
            if refusal.reason == nodelink_pb2.LINK_END_MOVED:
                await self._check_duplicate(now_s)
            raise
        if home is None:
            self.is_known = False
            return link_manager.enrollment.check(self.journal, hello, now_s)
        if link_manager.authenticator is None:
            # With TLS, the pinned key is checked later, once the key's certificate is known: a changed key with a valid
            # certificate can mean that the certificate was stolen.
            await self._check_pinned(home, None)
        return home

    async def wait_for_turn(self, home: Home) -> None:
        """Returns when the controller has time for this agent. Raises `ConnectionRejected`."""
        link_manager, hello, client = self._link_manager, self.hello, current_client()
        link_manager.check_room(hello.node)
        highest = highest_report(link_manager.replica.state, home.domain, hello.node, hello.source)
        caller = client.principal if client is not None else ""
        await link_manager.admission.admit(hello, caller, is_behind=waiting(hello, highest) > 0)

    def check_unchanged(self, home: Home) -> None:
        """Raises `ConnectionRejected` if the leadership has ended, or the node has moved or is deleted, since its
        hello; or if its certificate was refused since its proof.
        """
        link_manager, node = self._link_manager, self.hello.node
        if link_manager.journal is not self.journal:
            raise ConnectionRejected(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)
        present = find_home(link_manager.replica.state, link_manager.controller, node)
        if present is not None and present != home:
            message = f"{node} lives in {present.domain} now"
            raise ConnectionRejected(nodelink_pb2.LINK_END_MOVED, message)
        authenticator, owner = link_manager.authenticator, self.certificate_owner
        if authenticator and owner and (cause := authenticator.refusal_reason(owner)):
            raise ConnectionRejected(nodelink_pb2.LINK_END_IDENTITY, cause, REJECTED_RETRY_S)

    async def prove(self, home: Home, nonce: bytes, proof: nodelink_pb2.AgentProof) -> None:
        """Checks the answer to the challenge. Raises `ConnectionRejected`."""
        hello, self.encryption_key = self.hello, proof.encryption_key
        check_encryption_key(self.encryption_key)
        fields = (self._link_manager.controller, hello.node, hello.source, hello.run)
        key_id = compute_key_id(hello.public_key)
        message = proof_message(*fields, nonce)
        if hello.exchange_key:
            message += proof_attachments(proof)
        if not self._link_manager.verifier.verify(hello.public_key, message, proof.signature):
            evidence = f"the proof is not signed with key {key_id}"
            await self._refuse(home, reconnect_pb2.INCIDENT_KIND_PROOF_FAILED, evidence, key_id)
        if self._link_manager.authenticator is not None:
            await self._check_key_binding(
                self._link_manager.authenticator, home, nonce, proof.voucher
            )
        self._charge_budget(home)

    async def _check_key_binding(
        self,
        authenticator: CertificateAuthenticator,
        home: Home,
        nonce: bytes,
        binding: nodelink_pb2.KeyBinding,
    ) -> None:
        hello, key_id = self.hello, compute_key_id(self.hello.public_key)
        fields = (self._link_manager.controller, hello.node, hello.source, hello.run)
        self._is_own |= hello.public_key == pinned_key(
            self._link_manager.replica.state, home.domain, hello.node
        )
        message = key_binding_message(*fields, hello.public_key, nonce)
        try:
            certificate_owner = check_key_binding(authenticator, binding, message)
        except KeyBindingRefused as refusal:
            kind = reconnect_pb2.INCIDENT_KIND_VOUCHER_REJECTED
            await self._refuse(home, kind, refusal.evidence, key_id, reason=refusal.reason)
        identity = certificate_owner.identity
        if identity.name != hello.node or not self._is_of(
            identity, (Kind.NODE, Kind.RELAY), home.domain
        ):
            kind = reconnect_pb2.INCIDENT_KIND_WRONG_CERTIFICATE
            await self._refuse(
                home,
                kind,
                _format_identity(identity),
                identity.name,
                certificate_owner=certificate_owner,
            )
        self._is_own = True
        await self._check_pinned(home, certificate_owner)
        await self._check_hardware(home, certificate_owner)
        self.certificate_owner = certificate_owner

    async def _check_hardware(self, home: Home, certificate_owner: ClientIdentity) -> None:
        """Refuses a key for secrets that is not the bound one, and a newcomer without the TPM that is demanded."""
        facts, node = self._link_manager.replica.state, self.hello.node
        binding = read_active_binding(facts, home.domain, node)
        if binding is not None and self.encryption_key.public_key not in (b"", binding.secrets_key):
            await self._refuse(
                home,
                reconnect_pb2.INCIDENT_KIND_VOUCHER_REJECTED,
                "its key for secrets is not the one in its TPM",
                compute_key_id(self.hello.public_key),
                reason="KEY_NOT_BOUND",
                certificate_owner=certificate_owner,
            )
        # A certificate that was issued by hand has passed no enrollment.
        if (
            binding is None
            and not pinned_key(facts, home.domain, node)
            and (demanding := domain_requiring_hardware_keys(facts, home.domain))
            and not self._may_have_key_files(home, certificate_owner)
        ):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_IDENTITY,
                f"HARDWARE_KEYS_REQUIRED: domain {demanding} demands hardware keys; enroll {node} by its TPM",
                REJECTED_RETRY_S,
            )

    def _may_have_key_files(self, home: Home, certificate_owner: ClientIdentity) -> bool:
        """Tells whether it is a relay, or has been admitted with this certificate or one of its predecessors."""
        facts, node = self._link_manager.replica.state, self.hello.node
        if certificate_owner.identity.kind is Kind.RELAY:
            spec = NODE_SPEC.read(facts, home.domain, f"nodes/{node}")
            return spec is None or spec.kind == node_pb2.NODE_KIND_RELAY
        admitted = {
            hashlib.sha256(read_issued_certificate(facts, certificate_owner.domain, node)).digest()
        }
        if chain := TRUST_CHAIN.read(facts, home.domain, f"nodes/{node}"):
            admitted |= {bytes.fromhex(chain.fingerprint), *chain.renewed_from}
        line = (bytes.fromhex(certificate_owner.fingerprint), *certificate_owner.renewed_from)
        return not admitted.isdisjoint(line)

    def _charge_budget(self, home: Home) -> None:
        """Takes the handshake from the node's budget, because it can record new keys. Raises `ConnectionRejected`."""
        budgets, node = self._link_manager.budgets, self.hello.node
        if wait_s := budgets.upload_wait_s(home.domain, node):
            message = (
                f"{node} has used up its budget for handshakes and blobs (agents.budget_kib_per_s)"
            )
            raise ConnectionRejected(nodelink_pb2.LINK_END_BUSY, message, max(1.0, wait_s))
        budgets.charge_upload(home.domain, node, self.encryption_key.ByteSize())

    async def refuse_key(
        self, home: Home, pinned: bytes, certificate_owner: ClientIdentity | None
    ) -> NoReturn:
        """Raises `ConnectionRejected` for a key that is not the pinned one, whatever certificate is bound to it."""
        hello = self.hello
        offered = compute_key_id(hello.public_key)
        evidence = f"key {offered} was offered, {compute_key_id(pinned)} is pinned"
        kind, reason, linked = reconnect_pb2.INCIDENT_KIND_WRONG_KEY, "", ""
        if certificate_owner is not None:
            evidence += (
                f"; certificate {certificate_owner.fingerprint[:16]} of {certificate_owner.identity.principal} vouches "
                "for the one offered"
            )
            alive = self._live_link()
            if alive is not None:
                kind, reason = reconnect_pb2.INCIDENT_KIND_CERTIFICATE_COPIED, "ANOTHER_KEY"
                linked = alive.peer
                evidence += f", and the node's agent is linked meanwhile, from {linked}"
        advice = (
            "if the node's agent lost its state directory, an operator gives the old key up with "
            f"'souverixctl delete agent-key {hello.node} --reason TEXT'"
        )
        await self._refuse(
            home,
            kind,
            evidence,
            offered,
            reason=reason,
            linked=linked,
            certificate_owner=certificate_owner,
            advice=advice,
        )

    async def _check_client(self) -> None:
        """Rejects an agent with another node's certificate. A relay's certificate may carry nodes of its domain."""
        client = current_client()
        if client is None:
            return
        facts, identity, hello = self._link_manager.replica.state, client.identity, self.hello
        home = home_of(facts, f"nodes/{hello.node}")
        domain = home.domain if home else self._link_manager.replica.config.controller.domain
        self._is_own = identity.name == hello.node and self._is_of(
            identity, (Kind.NODE, Kind.RELAY), domain
        )
        if self._is_own or self._is_of(identity, (Kind.RELAY,), domain):
            return
        await self._refuse(
            home or Home(domain, 0),
            reconnect_pb2.INCIDENT_KIND_WRONG_CERTIFICATE,
            _format_identity(identity),
            identity.name,
            certificate_owner=client,
        )

    async def _check_duplicate(self, now_s: float) -> None:
        """Records an incident if the node's certificate is used here while the node is linked to its own controller."""
        link_manager, node, client = self._link_manager, self.hello.node, current_client()
        home = home_of(link_manager.replica.state, f"nodes/{node}")
        if client is None or home is None or client.identity.kind is not Kind.NODE:
            return
        if current_freshness(link_manager.replica).reachable(home.domain) is not True:
            return
        facts, run = link_manager.replica.state, self.hello.run
        if not link_manager.duplicate_agents.is_duplicate(facts, home.domain, node, run, now_s):
            return
        other_controller = delivering_controller(link_manager.replica.state.authority, home.domain)
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_CERTIFICATE_COPIED,
            evidence=f"an agent with the node's certificate calls {link_manager.controller} from {self._peer}, "
            f"while another run of the node's agent is linked at {other_controller}",
            source=self._peer,
            reason="ANOTHER_CONTROLLER",
            offered_key_id=compute_key_id(self.hello.public_key),
            certificate=client.fingerprint,
        )
        await link_manager.record_incident(home.domain, node, incident, self.journal)

    def _is_of(self, identity: Identity, kinds: tuple[Kind, ...], domain: str) -> bool:
        """Returns whether an identity has one of these kinds and belongs to this domain or to a domain above it."""
        return identity.kind in kinds and self._link_manager.reaches(identity, domain)

    async def _check_pinned(self, home: Home, certificate_owner: ClientIdentity | None) -> None:
        pinned = pinned_key(self._link_manager.replica.state, home.domain, self.hello.node)
        if pinned and pinned != self.hello.public_key:
            await self.refuse_key(home, pinned, certificate_owner)

    def _live_link(self) -> Link | None:
        """Returns the node's link if its agent was heard recently, else None."""
        link = self._link_manager.links.get(self.hello.node)
        alive = link is not None and self._link_manager.links.is_alive(link, time.monotonic())
        return link if alive else None

    async def _refuse(
        self,
        home: Home,
        kind: reconnect_pb2.IncidentKind,
        evidence: str,
        key_id: str,
        *,
        reason: str = "",
        linked: str = "",
        certificate_owner: ClientIdentity | None = None,
        advice: str = "",
    ) -> NoReturn:
        """Records the incident, and rejects the agent. Raises `ConnectionRejected`."""
        incident = reconnect_pb2.ReconnectIncident(
            kind=kind,
            evidence=evidence,
            source=self._peer,
            reason=reason,
            offered_key_id=key_id,
            relay=self.relay,
            linked_source=linked,
            certificate=certificate_owner.fingerprint if certificate_owner is not None else "",
        )
        caller = certificate_owner or current_client()
        if not self._is_own and caller is not None:
            request = f"{caller.identity.principal} asked for a link of {self.hello.node}"
            incident.evidence = f"{request}: {evidence}"
            await self._link_manager.record_caller_incident(caller.identity, incident, self.journal)
        elif self.is_known:
            await self._link_manager.record_incident(
                home.domain, self.hello.node, incident, self.journal
            )
        code = reason or enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, kind)
        message = (
            f"{code}: this agent is not accepted as the agent of {self.hello.node}: {evidence}"
        )
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_IDENTITY,
            f"{message}; {advice}" if advice else message,
            REJECTED_RETRY_S,
        )


def _format_identity(identity: Identity) -> str:
    return f"the certificate is of {identity.principal} of domain {identity.domain}"


class KeyBindingRefused(Exception):
    """No valid certificate is bound to the key. `reason` is a stable code."""

    def __init__(self, reason: str, evidence: str) -> None:
        super().__init__(f"{reason}: {evidence}")
        self.reason = reason
        self.evidence = evidence


def check_key_binding(
    authenticator: CertificateAuthenticator, binding: nodelink_pb2.KeyBinding, message: bytes
) -> ClientIdentity:
    """Returns the owner of the certificate that is bound to the agent's key. It must have signed `message`.

    The certificate is verified against the same trust anchors as any caller's. A relay that forwards the key binding
    can withhold it, but cannot forge it. The caller checks which node the certificate names. Raises `KeyBindingRefused`
    if the binding is missing, forged, or its certificate is not valid now.
    """
    if not binding.certificate:
        raise KeyBindingRefused(
            "VOUCHER_MISSING",
            "no certificate of the node vouches for the agent's key, and this controller demands one: give the agent "
            "the node's certificate (--tls), or update it",
        )
    try:
        certificate = parse_der(binding.certificate)
        client = authenticator.of_certificate(to_pem([certificate]))
    except CertificateRefused as error:
        raise KeyBindingRefused(error.reason.value, str(error)) from error
    except ClientRejected as error:
        raise KeyBindingRefused(error.reason, str(error)) from error
    key = certificate.public_key()
    signature = binding.signature
    if len(signature) > MAX_SIGNATURE_BYTES or not is_signed_by_tls_key(key, message, signature):
        raise KeyBindingRefused(
            "VOUCHER_FORGED",
            f"the certificate of {client.identity.principal} did not vouch for this key in this handshake",
        )
    return client
