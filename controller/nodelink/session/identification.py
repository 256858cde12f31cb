"""Authenticates an agent as the node that it claims to be.

The checks cover the client certificate, the pinned key, proof of possession of that key, and the certificate that the
key is bound to. A failed check records an incident. Because any caller can claim any node ID, the incident is only
recorded against that node if the caller presented the node's certificate or key. Otherwise it is recorded against the
caller.
"""

import hashlib
import time
from typing import NoReturn

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator, get_current_client
from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.domain_rules import find_domain_requiring_hardware_keys
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.state_view import NodePlacement, find_node_placement
from controller.nodelink.agent_keys import pinned_key
from controller.nodelink.handshake import (
    REJECTED_RETRY_S,
    ConnectionRejected,
    check_encryption_key,
    count_backlog,
    locate_served_node,
)
from controller.nodelink.link import NOT_LEADER_MESSAGE, Link
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.report_events import last_report_sequence
from controller.replica.journal import Journal
from controller.replica.node_rules import get_current_freshness
from federation.events.aspects import NODE_SPEC, TRUST_CHAIN
from federation.events.chain import compute_key_id
from souverix.agent.v1 import nodelink_pb2
from souverix.formatting import enum_name
from souverix.trust.agent_proofs import build_key_binding_message, proof_attachments, proof_message
from souverix.trust.certificates import parse_der, to_pem
from souverix.trust.errors import CertificateRejected
from souverix.trust.identity import Identity, Kind
from souverix.trust.keys import is_signed_by_tls_key
from souverix.v1 import node_pb2, reconnect_pb2

#: Maximum signature size. A DER-encoded ECDSA P-256 signature is at most 72 bytes.
MAX_SIGNATURE_BYTES = 72


class Identification:
    """Authenticates one handshake. `peer` is the agent's address, and `relay` is the ID of its relay, if any."""

    def __init__(
        self, link_manager: LinkManager, journal: Journal, hello: nodelink_pb2.AgentHello, peer: str, relay: str
    ) -> None:
        self._link_manager = link_manager
        self.journal = journal
        self.hello = hello
        self._peer = peer
        self.relay = relay
        #: False if the node must still be enrolled.
        self.is_known = True
        #: Whether the caller has presented the claimed node's certificate or pinned key. Always True without TLS, where
        #: there is no other identity to attribute an incident to.
        self._has_node_credential = get_current_client() is None
        #: The identity in the certificate that the agent key is bound to, or None without TLS.
        self.certificate_owner: ClientIdentity | None = None
        #: The node's secret encryption key, or an empty message.
        self.encryption_key = reconnect_pb2.EncryptionKey()

    async def check_hello(self) -> NodePlacement:
        """Checks the claimed identity, and returns the domain that the node belongs to or will be enrolled in.

        Raises:
            ConnectionRejected: If the caller may not connect to this controller as the claimed node.
        """
        link_manager, hello, now_s = self._link_manager, self.hello, time.monotonic()
        await self._check_client()
        state_view = link_manager.replica.state
        try:
            placement = locate_served_node(state_view, link_manager.controller, hello.node)
            if placement is None:
                self.is_known = False
                return link_manager.enrollment.check(self.journal, hello, now_s)
        except ConnectionRejected as rejection:
            link_manager.stray_agents.record_call(state_view, hello.node, now_s)
            if rejection.reason == nodelink_pb2.LINK_END_MOVED:
                await self._check_duplicate(now_s)
            raise
        if link_manager.authenticator is None:
            # With TLS, the pinned key is checked later, once the key's certificate is known: a changed key with a valid
            # certificate can mean that the certificate was stolen.
            await self._check_pinned_key(placement, None)
        return placement

    async def wait_in_connect_queue(self, placement: NodePlacement) -> None:
        """Waits in the connect queue. Raises `ConnectionRejected` if the controller is full or too busy."""
        link_manager, hello, client = self._link_manager, self.hello, get_current_client()
        link_manager.check_capacity(hello.node)
        last_committed = last_report_sequence(link_manager.replica.state, placement.domain, hello.node, hello.source)
        caller = client.principal if client is not None else ""
        await link_manager.connect_queue.admit(hello, caller, is_behind=count_backlog(hello, last_committed) > 0)

    def check_unchanged(self, placement: NodePlacement) -> None:
        """Rechecks the conditions that can change during the handshake.

        Raises:
            ConnectionRejected: If the replica has lost leadership, the node was moved or deleted, or the node
                certificate is no longer valid.
        """
        link_manager, node = self._link_manager, self.hello.node
        if link_manager.journal is not self.journal:
            raise ConnectionRejected(nodelink_pb2.LINK_END_NOT_LEADER, NOT_LEADER_MESSAGE)
        current_home = locate_served_node(link_manager.replica.state, link_manager.controller, node)
        if current_home is not None and current_home != placement:
            message = f"node {node} has moved to domain {current_home.domain}"
            raise ConnectionRejected(nodelink_pb2.LINK_END_MOVED, message)
        authenticator, owner = link_manager.authenticator, self.certificate_owner
        if authenticator and owner and (cause := authenticator.rejection_reason(owner)):
            raise ConnectionRejected(nodelink_pb2.LINK_END_IDENTITY, cause, REJECTED_RETRY_S)

    async def verify_proof(self, placement: NodePlacement, nonce: bytes, proof: nodelink_pb2.AgentProof) -> None:
        """Verifies the agent's response to the challenge. Raises `ConnectionRejected` if any check fails."""
        hello, self.encryption_key = self.hello, proof.encryption_key
        check_encryption_key(self.encryption_key)
        fields = (self._link_manager.controller, hello.node, hello.source, hello.agent_instance_id)
        key_id = compute_key_id(hello.public_key)
        message = proof_message(*fields, nonce)
        if hello.exchange_key:
            message += proof_attachments(proof)
        if not self._link_manager.verifier.verify(hello.public_key, message, proof.signature):
            evidence = f"the handshake proof is not signed with key {key_id}"
            await self._reject(placement, reconnect_pb2.INCIDENT_KIND_PROOF_FAILED, evidence, key_id)
        if self._link_manager.authenticator is not None:
            await self._check_key_binding(self._link_manager.authenticator, placement, nonce, proof.voucher)
        self._charge_budget(placement)

    async def _check_key_binding(
        self,
        authenticator: CertificateAuthenticator,
        placement: NodePlacement,
        nonce: bytes,
        binding: nodelink_pb2.KeyBinding,
    ) -> None:
        """Verifies that the agent key is bound to a valid certificate for the claimed node."""
        hello, key_id = self.hello, compute_key_id(self.hello.public_key)
        fields = (self._link_manager.controller, hello.node, hello.source, hello.agent_instance_id)
        self._has_node_credential |= hello.public_key == pinned_key(
            self._link_manager.replica.state, placement.domain, hello.node
        )
        message = build_key_binding_message(*fields, hello.public_key, nonce)
        try:
            certificate_owner = check_key_binding(authenticator, binding, message)
        except KeyBindingRejected as rejection:
            kind = reconnect_pb2.INCIDENT_KIND_VOUCHER_REJECTED
            await self._reject(placement, kind, rejection.evidence, key_id, reason=rejection.reason)
        identity = certificate_owner.identity
        if identity.name != hello.node or not self._matches_kind_and_scope(
            identity, (Kind.NODE, Kind.RELAY), placement.domain
        ):
            kind = reconnect_pb2.INCIDENT_KIND_WRONG_CERTIFICATE
            await self._reject(
                placement, kind, _format_identity(identity), identity.name, certificate_owner=certificate_owner
            )
        self._has_node_credential = True
        await self._check_pinned_key(placement, certificate_owner)
        await self._check_hardware(placement, certificate_owner)
        self.certificate_owner = certificate_owner

    async def _check_hardware(self, placement: NodePlacement, certificate_owner: ClientIdentity) -> None:
        """Rejects an encryption key that differs from the TPM binding, and a new node that lacks a required TPM."""
        state_view, node = self._link_manager.replica.state, self.hello.node
        binding = read_active_binding(state_view, placement.domain, node)
        if binding is not None and self.encryption_key.public_key not in (b"", binding.secrets_key):
            await self._reject(
                placement,
                reconnect_pb2.INCIDENT_KIND_VOUCHER_REJECTED,
                "the secret encryption key does not match the key in the node's TPM",
                compute_key_id(self.hello.public_key),
                reason="KEY_NOT_BOUND",
                certificate_owner=certificate_owner,
            )
        # A manually issued certificate bypasses enrollment, so enforce the hardware key requirement here as well.
        if (
            binding is None
            and not pinned_key(state_view, placement.domain, node)
            and (requiring_domain := find_domain_requiring_hardware_keys(state_view, placement.domain))
            and not self._may_have_key_files(placement, certificate_owner)
        ):
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_IDENTITY,
                f"HARDWARE_KEYS_REQUIRED: domain {requiring_domain} requires hardware keys; enroll node "
                f"{node} with its TPM",
                REJECTED_RETRY_S,
            )

    def _may_have_key_files(self, placement: NodePlacement, certificate_owner: ClientIdentity) -> bool:
        """Returns whether the node is exempt from the hardware key requirement.

        Relays are exempt, as are nodes that were already admitted with this certificate or one of its predecessors.
        """
        state_view, node = self._link_manager.replica.state, self.hello.node
        if certificate_owner.identity.kind is Kind.RELAY:
            spec = NODE_SPEC.read(state_view, placement.domain, f"nodes/{node}")
            return spec is None or spec.kind == node_pb2.NODE_KIND_RELAY
        admitted_fingerprints = {
            hashlib.sha256(read_issued_certificate(state_view, certificate_owner.domain, node)).digest()
        }
        if chain := TRUST_CHAIN.read(state_view, placement.domain, f"nodes/{node}"):
            admitted_fingerprints |= {bytes.fromhex(chain.fingerprint), *chain.renewed_from}
        lineage = (bytes.fromhex(certificate_owner.fingerprint), *certificate_owner.renewed_from)
        return not admitted_fingerprints.isdisjoint(lineage)

    def _charge_budget(self, placement: NodePlacement) -> None:
        """Charges the handshake to the node's budget, because a handshake can write new keys to the event log.

        Raises:
            ConnectionRejected: If the node is over budget.
        """
        budgets, node = self._link_manager.budgets, self.hello.node
        if wait_s := budgets.upload_wait_s(placement.domain, node):
            message = f"node {node} has exceeded its upload bandwidth limit (agents.budget_kib_per_s)"
            raise ConnectionRejected(nodelink_pb2.LINK_END_BUSY, message, max(1.0, wait_s))
        budgets.charge_upload(placement.domain, node, self.encryption_key.ByteSize())

    async def reject_key(
        self, placement: NodePlacement, expected_key: bytes, certificate_owner: ClientIdentity | None
    ) -> NoReturn:
        """Records an incident and raises `ConnectionRejected` because the agent key differs from the pinned key."""
        hello = self.hello
        offered_key_id = compute_key_id(hello.public_key)
        evidence = f"agent key {offered_key_id} does not match the pinned key {compute_key_id(expected_key)}"
        kind, reason, connected_peer = reconnect_pb2.INCIDENT_KIND_WRONG_KEY, "", ""
        if certificate_owner is not None:
            evidence += (
                f"; the new key is bound to certificate {certificate_owner.fingerprint[:16]} of "
                f"{certificate_owner.identity.principal}"
            )
            live_link = self._get_live_link()
            if live_link is not None:
                kind, reason = reconnect_pb2.INCIDENT_KIND_CERTIFICATE_COPIED, "ANOTHER_KEY"
                connected_peer = live_link.peer
                evidence += f", and the original agent is still connected from {connected_peer}"
        advice = (
            "if the agent lost its state directory, remove the old key with 'souverixctl delete "
            f"agent-key {hello.node} --reason TEXT'"
        )
        await self._reject(
            placement,
            kind,
            evidence,
            offered_key_id,
            reason=reason,
            linked=connected_peer,
            certificate_owner=certificate_owner,
            advice=advice,
        )

    async def _check_client(self) -> None:
        """Rejects an agent that uses another node's certificate. A relay may connect for any node in its subtree."""
        client = get_current_client()
        if client is None:
            return
        state_view, identity, hello = self._link_manager.replica.state, client.identity, self.hello
        placement = find_node_placement(state_view, f"nodes/{hello.node}")
        domain = placement.domain if placement else self._link_manager.replica.config.controller.domain
        self._has_node_credential = identity.name == hello.node and self._matches_kind_and_scope(
            identity, (Kind.NODE, Kind.RELAY), domain
        )
        if self._has_node_credential or self._matches_kind_and_scope(identity, (Kind.RELAY,), domain):
            return
        if identity.name == hello.node and identity.kind in (Kind.NODE, Kind.RELAY):
            self._link_manager.stray_agents.record_call(state_view, hello.node, time.monotonic())
        await self._reject(
            placement or NodePlacement(domain, 0),
            reconnect_pb2.INCIDENT_KIND_WRONG_CERTIFICATE,
            _format_identity(identity),
            identity.name,
            certificate_owner=client,
        )

    async def _check_duplicate(self, now_s: float) -> None:
        """Records an incident if a node's certificate is presented to this controller while the node is connected
        elsewhere.
        """
        link_manager, node, client = self._link_manager, self.hello.node, get_current_client()
        placement = find_node_placement(link_manager.replica.state, f"nodes/{node}")
        if client is None or placement is None or client.identity.kind is not Kind.NODE:
            return
        if get_current_freshness(link_manager.replica).is_reachable(placement.domain) is not True:
            return
        state_view, agent_instance_id = link_manager.replica.state, self.hello.agent_instance_id
        if not link_manager.duplicate_agents.is_duplicate(state_view, placement.domain, node, agent_instance_id, now_s):
            return
        other_controller = delivering_controller(link_manager.replica.state.authority, placement.domain)
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_CERTIFICATE_COPIED,
            evidence=f"an agent at {self._peer} used the node certificate to connect to "
            f"{link_manager.controller} while another agent for the node is connected to "
            f"{other_controller}",
            source=self._peer,
            reason="ANOTHER_CONTROLLER",
            offered_key_id=compute_key_id(self.hello.public_key),
            certificate=client.fingerprint,
        )
        await link_manager.record_incident(placement.domain, node, incident, self.journal)

    def _matches_kind_and_scope(self, identity: Identity, kinds: tuple[Kind, ...], domain: str) -> bool:
        """Returns whether an identity is one of `kinds` and belongs to `domain` or one of its ancestors."""
        return identity.kind in kinds and self._link_manager.is_in_scope(identity, domain)

    async def _check_pinned_key(self, placement: NodePlacement, certificate_owner: ClientIdentity | None) -> None:
        expected_key = pinned_key(self._link_manager.replica.state, placement.domain, self.hello.node)
        if expected_key and expected_key != self.hello.public_key:
            await self.reject_key(placement, expected_key, certificate_owner)

    def _get_live_link(self) -> Link | None:
        """Returns the node's existing link if it is still alive, otherwise None."""
        link = self._link_manager.links.get(self.hello.node)
        is_alive = link is not None and self._link_manager.links.is_alive(link, time.monotonic())
        return link if is_alive else None

    async def _reject(
        self,
        placement: NodePlacement,
        kind: reconnect_pb2.IncidentKind,
        evidence: str,
        key_id: str,
        *,
        reason: str = "",
        linked: str = "",
        certificate_owner: ClientIdentity | None = None,
        advice: str = "",
    ) -> NoReturn:
        """Records an incident and raises `ConnectionRejected`."""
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
        caller = certificate_owner or get_current_client()
        if not self._has_node_credential and caller is not None:
            request = f"{caller.identity.principal} tried to connect as node {self.hello.node}"
            incident.evidence = f"{request}: {evidence}"
            await self._link_manager.record_caller_incident(caller.identity, incident, self.journal)
        elif self.is_known:
            await self._link_manager.record_incident(placement.domain, self.hello.node, incident, self.journal)
        code = reason or enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, kind)
        message = f"{code}: authentication failed for node {self.hello.node}: {evidence}"
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_IDENTITY, f"{message}; {advice}" if advice else message, REJECTED_RETRY_S
        )


def _format_identity(identity: Identity) -> str:
    return f"the certificate was issued to {identity.principal} in domain {identity.domain}"


class KeyBindingRejected(Exception):
    """Raised when an agent key is not bound to a valid certificate. `reason` is a stable error code."""

    def __init__(self, reason: str, evidence: str) -> None:
        super().__init__(f"{reason}: {evidence}")
        self.reason = reason
        self.evidence = evidence


def check_key_binding(
    authenticator: CertificateAuthenticator, binding: nodelink_pb2.KeyBinding, message: bytes
) -> ClientIdentity:
    """Verifies that the binding's certificate signed `message`, and returns the identity in that certificate.

    The certificate is verified against the same trust anchors as any client certificate. A relay can withhold the
    binding, but cannot forge it. The caller must check that the identity matches the node.

    Raises:
        KeyBindingRejected: If the binding is missing or forged, or its certificate is not currently valid.
    """
    if not binding.certificate:
        raise KeyBindingRejected(
            "VOUCHER_MISSING",
            "the agent key is not bound to a node certificate; start the agent with the node "
            "certificate (--tls), or upgrade the agent",
        )
    try:
        certificate = parse_der(binding.certificate)
        client = authenticator.authenticate_pem(to_pem([certificate]))
    except CertificateRejected as error:
        raise KeyBindingRejected(error.reason.value, str(error)) from error
    except ClientRejected as error:
        raise KeyBindingRejected(error.reason, str(error)) from error
    key = certificate.public_key()
    signature = binding.signature
    if len(signature) > MAX_SIGNATURE_BYTES or not is_signed_by_tls_key(key, message, signature):
        raise KeyBindingRejected(
            "VOUCHER_FORGED",
            "the agent key binding was not signed for this handshake by the certificate of "
            f"{client.identity.principal}",
        )
    return client
