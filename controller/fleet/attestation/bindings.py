"""TPM bindings, which tie a node to the keys in its TPM."""

from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from controller.fleet.state_view import StateView, committed_state, find_node_placement, timestamp
from federation.events.aspects import TPM_BINDING
from federation.events.identifiers import Key
from souverix.trust.keys import public_key_hash
from souverix.v1.tpm_pb2 import TpmBinding

#: Maximum number of former endorsement keys retained. A node is unlikely to have its TPM replaced this often.
MAX_FORMER_KEYS = 16


def read_active_binding(state_view: StateView, domain: str, node: str) -> TpmBinding | None:
    """Returns the TPM binding of a node in `domain`, or None if the node is unbound or its binding was released."""
    return binding_if_active(TPM_BINDING.read(state_view, domain, f"nodes/{node}"))


def binding_if_active(binding: TpmBinding | None) -> TpmBinding | None:
    """Returns `binding` if it is an active binding, or None if it is missing or released."""
    return binding if binding is not None and binding.endorsement_key else None


def read_binding_record(state_view: StateView, node: str, preferred_domain: str) -> TpmBinding | None:
    """Returns the TPM binding record from the domain that owns the node, even if the binding was released.

    If several nodes share the ID, the node in the subtree of `preferred_domain` is used.
    """
    subject = f"nodes/{node}"
    domains = committed_state(state_view).domains_of_subject.get(subject, ())
    # This runs on every node RPC, so skip the domain lookup for nodes that have no TPM.
    if all(state_view.winner(Key(domain, subject, TPM_BINDING)) is None for domain in (preferred_domain, *domains)):
        return None
    placement = find_node_placement(state_view, subject, preferred_domain)
    return None if placement is None else TPM_BINDING.read(state_view, placement.domain, subject)


def former_keys(binding: TpmBinding | None) -> list[str]:
    """Returns a node's current and former endorsement keys, newest first."""
    if binding is None:
        return []
    keys = (binding.endorsement_key, *binding.other_endorsement_keys, *binding.former_endorsement_keys)
    return list(filter(None, keys))[:MAX_FORMER_KEYS]


def build_released_binding(binding: TpmBinding, release_time_ms: int) -> TpmBinding:
    """Builds the record that releases a TPM binding. Certificates issued before `release_time_ms` remain invalid."""
    return TpmBinding(
        time=timestamp(release_time_ms),
        former_endorsement_keys=former_keys(binding),
        released_tls_key=binding.tls_key or binding.released_tls_key,
    )


def tls_key_hash(binding: TpmBinding) -> bytes:
    """Returns the SHA-256 of the SubjectPublicKeyInfo of an active binding's TLS key."""
    return public_key_hash(EllipticCurvePublicKey.from_encoded_point(SECP256R1(), binding.tls_key))


def encode_ec_point(key: object) -> bytes:
    """Encodes a public key as an uncompressed EC point, as stored in bindings. Returns b"" for other key types."""
    if not isinstance(key, EllipticCurvePublicKey):
        return b""
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
