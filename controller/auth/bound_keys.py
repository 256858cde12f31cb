"""Refuses the certificates of a node that are not for the key in its TPM."""

from __future__ import annotations

import grpc

from controller.auth.active_calls import ClientRefused
from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import point_of, recorded_binding
from controller.fleet.revocation.entries import Revocations
from federation.state.state import State
from souverix.trust.certificates import parse_pem
from souverix.trust.errors import Reason
from souverix.trust.identity import Kind


class KeyNotBound(ClientRefused):
    """The certificate is valid, but its node has other keys now."""

    def __init__(self, message: str) -> None:
        super().__init__(grpc.StatusCode.UNAUTHENTICATED, "KEY_NOT_BOUND", message)


def check_bound_key(state: State, client: ClientIdentity) -> None:
    """Raises `KeyNotBound`. A relay's certificate is checked too, because it can act as the node of its name."""
    node = client.identity.name
    if client.identity.kind not in (Kind.NODE, Kind.RELAY):
        return
    binding = recorded_binding(state, node, client.domain)
    if binding is None:
        return
    key = point_of(parse_pem(client.leaf)[0].public_key())
    if binding.endorsement_key:
        if key != binding.tls_key:
            raise KeyNotBound(
                f"the keys of {node} are in TPM {binding.endorsement_key[:16]}, and this certificate is for another "
                "key; if this is the right machine, enroll it by its TPM again"
            )
    # Certificates of a disk that was copied before the binding must not become valid again.
    elif key == binding.released_tls_key or client.began_s < binding.time.seconds:
        raise KeyNotBound(
            f"the TPM of {node} was given up, and with it all earlier certificates; enroll the machine again"
        )


def check_tpm_client(state: State, revocations: Revocations, client: ClientIdentity) -> None:
    """Raises `KeyNotBound`, or `ClientRefused` if another certificate from the node's TPM is revoked.

    Renewals keep the key, and the TPM can enroll again. So its holder has certificates that no revocation names.
    """
    check_bound_key(state, client)
    if client.identity.kind is not Kind.NODE:
        return
    binding = recorded_binding(state, client.identity.name, client.domain)
    if binding is None or not binding.endorsement_key:
        return
    admit_ms = binding.admit_time.ToMilliseconds()
    if revocations.has_revoked_since(client.domain, client.principal, admit_ms):
        raise ClientRefused(
            grpc.StatusCode.UNAUTHENTICATED,
            Reason.REVOKED.value,
            f"a certificate of {client.principal} of domain {client.domain} was revoked, and with it all that its "
            "TPM has",
        )
