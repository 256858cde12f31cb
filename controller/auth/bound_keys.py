"""Rejects node certificates that do not match the key in the node's TPM."""

import grpc

from controller.auth.active_calls import ClientRejected
from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import encode_ec_point, read_binding_record
from controller.fleet.revocation.entries import Revocations
from federation.state.state import FederationState
from souverix.trust.certificates import parse_pem
from souverix.trust.errors import Reason
from souverix.trust.identity import Kind


class KeyNotBound(ClientRejected):
    """The certificate is valid, but does not match the node's current TPM binding."""

    def __init__(self, message: str) -> None:
        super().__init__(grpc.StatusCode.UNAUTHENTICATED, "KEY_NOT_BOUND", message)


def check_bound_key(state: FederationState, client: ClientIdentity) -> None:
    """Raises `KeyNotBound` if the client certificate does not match the node's TPM binding.

    Relay certificates are checked too, because a relay can act as the node with the same name.
    """
    node = client.identity.name
    if client.identity.kind not in (Kind.NODE, Kind.RELAY):
        return
    binding = read_binding_record(state, node, client.domain)
    if binding is None:
        return
    key = encode_ec_point(parse_pem(client.leaf)[0].public_key())
    if binding.endorsement_key:
        if key != binding.tls_key:
            raise KeyNotBound(
                f"node {node} is bound to TPM {binding.endorsement_key[:16]}, but the certificate is "
                "for a different key; if this is the correct machine, re-enroll it with its TPM"
            )
    # Releasing the binding must not revive certificates on a disk that was cloned before the node was bound.
    elif key == binding.released_tls_key or client.lineage_start_s < binding.time.seconds:
        raise KeyNotBound(
            f"the TPM binding of node {node} was released, which invalidated all its earlier "
            "certificates; re-enroll the machine"
        )


def check_tpm_client(state: FederationState, revocations: Revocations, client: ClientIdentity) -> None:
    """Checks a client against its node's TPM binding and the revocations for that TPM.

    Renewal keeps the key, and a TPM can re-enroll, so whoever has the TPM may own certificates that no revocation
    lists. Revoking one certificate therefore invalidates all of them.

    Raises:
        KeyNotBound: If the certificate does not match the binding.
        ClientRejected: If another certificate issued to the same TPM has been revoked.
    """
    check_bound_key(state, client)
    if client.identity.kind is not Kind.NODE:
        return
    binding = read_binding_record(state, client.identity.name, client.domain)
    if binding is None or not binding.endorsement_key:
        return
    admit_ms = binding.admit_time.ToMilliseconds()
    if revocations.has_revoked_since(client.domain, client.principal, admit_ms):
        raise ClientRejected(
            grpc.StatusCode.UNAUTHENTICATED,
            Reason.REVOKED.value,
            f"a certificate of {client.principal} in domain {client.domain} was revoked, which "
            "invalidates all certificates issued to its TPM",
        )
