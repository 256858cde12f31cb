"""The binding of a node to the keys in its TPM."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from controller.fleet.facts import Facts, home_of, state_of, timestamp
from federation.events.aspects import TPM_BINDING
from federation.events.identifiers import Key
from souverix.trust.keys import public_key_hash
from souverix.v1.tpm_pb2 import TpmBinding

#: How many endorsement keys of earlier TPMs are remembered: for more than a node has repairs in its life.
MAX_FORMER_KEYS = 16


def binding_of(facts: Facts, domain: str, node: str) -> TpmBinding | None:
    """Returns the binding of a node that lives in `domain`. None: it has none, or it is released."""
    return in_force(TPM_BINDING.read(facts, domain, f"nodes/{node}"))


def in_force(recorded: TpmBinding | None) -> TpmBinding | None:
    """Returns a value of the fact, unless it is a release."""
    return recorded if recorded is not None and recorded.endorsement_key else None


def recorded_binding(facts: Facts, node: str, within: str) -> TpmBinding | None:
    """Returns the fact, also a release, in the node's home. `within` is as for `home_of`."""
    subject = f"nodes/{node}"
    domains = state_of(facts).domains_of_subject.get(subject, ())
    # Each call of each node asks this. Those without a TPM are spared the search for their home.
    if all(facts.winner(Key(each, subject, TPM_BINDING)) is None for each in (within, *domains)):
        return None
    home = home_of(facts, subject, within)
    return None if home is None else TPM_BINDING.read(facts, home.domain, subject)


def former_keys(recorded: TpmBinding | None) -> list[str]:
    """Returns the endorsement keys that a node has had, the latest first."""
    if recorded is None:
        return []
    keys = (
        recorded.endorsement_key,
        *recorded.other_endorsement_keys,
        *recorded.former_endorsement_keys,
    )
    return list(filter(None, keys))[:MAX_FORMER_KEYS]


def released(recorded: TpmBinding, at_ms: int) -> TpmBinding:
    """Returns the value that gives a TPM up. The node's certificates from before `at_ms` stay refused."""
    return TpmBinding(
        time=timestamp(at_ms),
        former_endorsement_keys=former_keys(recorded),
        released_tls_key=recorded.tls_key or recorded.released_tls_key,
    )


def tls_key_hash(binding: TpmBinding) -> bytes:
    """Returns the SHA-256 of the SubjectPublicKeyInfo of the TLS key of a binding in force."""
    return public_key_hash(EllipticCurvePublicKey.from_encoded_point(SECP256R1(), binding.tls_key))


def point_of(key: object) -> bytes:
    """Returns a public key in the form of a binding. Empty if it is on no elliptic curve."""
    if not isinstance(key, EllipticCurvePublicKey):
        return b""
    return key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
