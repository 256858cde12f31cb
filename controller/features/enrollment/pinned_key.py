"""Authenticates certificate recovery with the agent's pinned key when the certificate's CA has been withdrawn."""

from __future__ import annotations

from controller.auth.former_domains import FormerDomains
from controller.auth.identities import ClientIdentity
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.facts import exists, find_node_home
from controller.fleet.trust import WithdrawnCa
from controller.nodelink.agent_keys import is_bound_to_certificate, is_pinned_before
from controller.replica.replica import Replica
from federation.events.aspects import AGENT_KEY
from souverix.agent.v1 import join_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.trust.renewal import pinned_key_message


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
        client: The identity claimed by the certificate, which is no longer trusted on its own.
        request: The recovery request, including the agent's signature.
        withdrawn: The CA that issued the certificate. If it was compromised, the key must have been pinned before the
            compromise.
        former_domains: The domain's identities and withdrawn CAs from before any domain moves.
    """
    state, node = replica.state, client.identity.name
    subject = f"nodes/{node}"
    home = find_node_home(state, subject)
    agent_key = None if home is None else AGENT_KEY.read(state, home.domain, subject)
    if (
        home is None
        or agent_key is None
        or not agent_key.public_key
        or not exists(state, home.domain, subject)
    ):
        raise _recovery_error(node, "the node has no pinned key")
    message = pinned_key_message(request.nonce, request.request)
    if not Ed25519Verifier().verify(agent_key.public_key, message, request.agent_signature):
        raise _recovery_error(node, "the request is not signed with the node's pinned key")
    # An attacker with the CA key could forge a certificate for a different identity type, or one that evades
    # revocation.
    if agent_key.certificate_identity not in former_domains.identities_of(client.identity):
        raise _recovery_error(
            node, f"the node's key was not pinned for {client.principal} in domain {client.domain}"
        )
    if not is_bound_to_certificate(state, replica.revocations, home.domain, node):
        raise _recovery_error(node, "the node's key was pinned for a certificate that is revoked")
    compromised_ms = withdrawn.first_theft_ms(former_domains.withdrawn_keys().values())
    if compromised_ms is not None and not is_pinned_before(
        state, home.domain, node, compromised_ms
    ):
        raise _recovery_error(node, "the node's key was pinned after the CA was compromised")


def _recovery_error(node: str, reason: str) -> EnrollmentRejected:
    return EnrollmentRejected(
        "RECOVERY_NEEDS_PINNED_KEY",
        f"cannot recover the certificate of {node}: its CA has been withdrawn, and {reason}; enroll the "
        f"node again (souverixctl create token --node {node})",
        subject=f"nodes/{node}",
    )
