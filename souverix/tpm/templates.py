"""TPM key templates. A primary key is derived from its template, so changing the template changes the key.

The endorsement key templates are L-1, L-2 and H-3 from the TCG EK Credential Profile.
"""

import hashlib
from typing import NamedTuple

from souverix.tpm.structures import (
    AES,
    CFB,
    ECC,
    ECDSA,
    FIXED_KEY_ATTRIBUTES,
    HASH_IDS,
    NULL,
    P256,
    P384,
    RSA,
    Attribute,
    KeyKind,
    pack_tpm2b,
    pack_uint16,
)

ENDORSEMENT_HIERARCHY = 0x4000000B
# Without NO_DA, a power failure after using the key counts as a wrong password, and a few of those lock the TPM.
_NODE_KEY_ATTRIBUTES = FIXED_KEY_ATTRIBUTES | Attribute.USER_WITH_AUTH | Attribute.NO_DA
_ENDORSEMENT = FIXED_KEY_ATTRIBUTES | Attribute.ADMIN_WITH_POLICY | KeyKind.ENDORSEMENT.value
_POLICY_SECRET, _POLICY_OR, _POLICY_AUTHORIZE_NV = 0x151, 0x171, 0x192


class EndorsementProfile(NamedTuple):
    """The persistent handle, certificate NV index and template for one type of endorsement key.

    `branches` contains the PolicyOR alternatives, if the key's policy has any.
    """

    handle: int
    certificate_index: int
    template: bytes
    branches: tuple[bytes, ...] = ()


def _pack_header(algorithm: int, attributes: int, policy: bytes = b"", hash_name: str = "sha256") -> bytes:
    return pack_uint16(algorithm, HASH_IDS[hash_name]) + attributes.to_bytes(4) + pack_tpm2b(policy)


def _compute_policy_digest(hash_name: str, command: int, argument: bytes) -> bytes:
    initial_digest = bytes(hashlib.new(hash_name).digest_size)
    return hashlib.new(hash_name, initial_digest + command.to_bytes(4) + argument).digest()


def _compute_policy_a(hash_name: str) -> bytes:
    """Computes the EK profile's Policy A, which requires the endorsement hierarchy's password."""
    digest = _compute_policy_digest(hash_name, _POLICY_SECRET, ENDORSEMENT_HIERARCHY.to_bytes(4))
    return hashlib.new(hash_name, digest).digest()


def _build_p384_profile() -> EndorsementProfile:
    sha384, policy_a = pack_uint16(HASH_IDS["sha384"]), _compute_policy_a("sha384")
    # NV index I-2, to which Policy C delegates. The fields are handle, hash, attributes, policy and size.
    index = (0x01C07F02).to_bytes(4) + sha384 + (0x220F1008).to_bytes(4) + pack_tpm2b(policy_a) + pack_uint16(50)
    policy_c = _compute_policy_digest("sha384", _POLICY_AUTHORIZE_NV, sha384 + hashlib.sha384(index).digest())
    policy_b = _compute_policy_digest("sha384", _POLICY_OR, policy_a + policy_c)
    head = _pack_header(ECC, _ENDORSEMENT | Attribute.USER_WITH_AUTH, policy_b, "sha384")
    template = head + pack_uint16(AES, 256, CFB, NULL, P384, NULL, 0, 0)
    return EndorsementProfile(0x81010016, 0x01C00016, template, (policy_a, policy_c))


ENDORSEMENT_PROFILES = {
    "rsa2048": EndorsementProfile(
        0x81010001,
        0x01C00002,
        _pack_header(RSA, _ENDORSEMENT, _compute_policy_a("sha256"))
        + pack_uint16(AES, 128, CFB, NULL, 2048, 0, 0)
        + pack_tpm2b(bytes(256)),
    ),
    "p256": EndorsementProfile(
        0x81010002,
        0x01C0000A,
        _pack_header(ECC, _ENDORSEMENT, _compute_policy_a("sha256"))
        + pack_uint16(AES, 128, CFB, NULL, P256, NULL)
        + pack_tpm2b(bytes(32)) * 2,
    ),
    "p384": _build_p384_profile(),
}

# The parent of a node's keys. It is in the endorsement hierarchy because the TPM obfuscates the counters in quotes from
# owner hierarchy keys. Its public key also survives TPM2_Clear, which distinguishes a cleared TPM from a replaced one.
PARENT = _pack_header(ECC, _NODE_KEY_ATTRIBUTES | Attribute.RESTRICTED | Attribute.DECRYPT) + pack_uint16(
    AES, 128, CFB, NULL, P256, NULL, 0, 0
)


def key_template(kind: KeyKind) -> bytes:
    """Returns the TPMT_PUBLIC template for a new P-256 attestation, signing or decryption key."""
    scheme = pack_uint16(NULL) if kind is KeyKind.DECRYPTION else pack_uint16(ECDSA, HASH_IDS["sha256"])
    return (
        _pack_header(ECC, _NODE_KEY_ATTRIBUTES | kind.value)
        + pack_uint16(NULL)
        + scheme
        + pack_uint16(P256, NULL, 0, 0)
    )
