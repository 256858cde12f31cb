"""Recovery of a certificate whose authority is withdrawn. It proves nothing; the agent's pinned key does."""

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
    """Raises `EnrollmentRejected` unless the pinned key of the machine that the certificate names has signed."""
    state, node = replica.state, client.identity.name
    subject = f"nodes/{node}"
    home = find_node_home(state, subject)
    pinned = None if home is None else AGENT_KEY.read(state, home.domain, subject)
    if (
        home is None
        or pinned is None
        or not pinned.public_key
        or not exists(state, home.domain, subject)
    ):
        raise _refused(node, "no key of it is pinned")
    message = pinned_key_message(request.nonce, request.request)
    if not Ed25519Verifier().verify(pinned.public_key, message, request.agent_signature):
        raise _refused(node, "its pinned key has not signed the request")
    # Whoever has the authority's key can make a certificate of another kind, or one that no revocation names.
    if pinned.certificate_identity not in former_domains.identities_of(client.identity):
        raise _refused(node, f"its key was not pinned for {client.principal} of {client.domain}")
    if not is_bound_to_certificate(state, replica.revocations, home.domain, node):
        raise _refused(node, "its key was pinned for a certificate that is revoked")
    stolen_ms = withdrawn.first_theft_ms(former_domains.withdrawn_keys().values())
    if stolen_ms is not None and not is_pinned_before(state, home.domain, node, stolen_ms):
        raise _refused(node, "its key was pinned after the authority was stolen")


def _refused(node: str, why: str) -> EnrollmentRejected:
    return EnrollmentRejected(
        "RECOVERY_NEEDS_PINNED_KEY",
        f"the authority of the certificate of {node} is withdrawn, and {why}; enroll it again "
        f"(souverixctl create token --node {node})",
        subject=f"nodes/{node}",
    )
