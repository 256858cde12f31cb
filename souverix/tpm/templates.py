"""The templates from which a TPM makes keys. A change to that of a primary key makes it another key.

Those of endorsement keys are L-1, L-2 and H-3 of the TCG's EK Credential Profile.
"""

import hashlib
from typing import NamedTuple

from souverix.tpm.structures import (
    AES,
    CFB,
    ECC,
    ECDSA,
    FIXED,
    HASH_IDS,
    NULL,
    P256,
    P384,
    RSA,
    Attribute,
    KeyKind,
    sized,
    words,
)

ENDORSEMENT_HIERARCHY = 0x4000000B
# Without NO_DA, a power cut after a use of the key counts as a wrong password, and a few lock the TPM.
_OWN = FIXED | Attribute.USER_WITH_AUTH | Attribute.NO_DA
_ENDORSEMENT = FIXED | Attribute.ADMIN_WITH_POLICY | KeyKind.ENDORSEMENT.value
_POLICY_SECRET, _POLICY_OR, _POLICY_AUTHORIZE_NV = 0x151, 0x171, 0x192


class EndorsementProfile(NamedTuple):
    """Where a TPM keeps one type of endorsement key, and how it makes it again.

    `branches` are the alternatives of the key's policy, if it has several.
    """

    handle: int
    certificate_index: int
    template: bytes
    branches: tuple[bytes, ...] = ()


def _head(algorithm: int, attributes: int, policy: bytes = b"", hash_name: str = "sha256") -> bytes:
    return words(algorithm, HASH_IDS[hash_name]) + attributes.to_bytes(4) + sized(policy)


def _policy(hash_name: str, command: int, argument: bytes) -> bytes:
    start = bytes(hashlib.new(hash_name).digest_size)
    return hashlib.new(hash_name, start + command.to_bytes(4) + argument).digest()


def _policy_a(hash_name: str) -> bytes:
    """Admits whoever knows the password of the endorsement hierarchy."""
    digest = _policy(hash_name, _POLICY_SECRET, ENDORSEMENT_HIERARCHY.to_bytes(4))
    return hashlib.new(hash_name, digest).digest()


def _p384() -> EndorsementProfile:
    sha384, policy_a = words(HASH_IDS["sha384"]), _policy_a("sha384")
    # The profile's index I-2, to which its policy C delegates: handle, hash, attributes, policy and size.
    index = (
        (0x01C07F02).to_bytes(4) + sha384 + (0x220F1008).to_bytes(4) + sized(policy_a) + words(50)
    )
    policy_c = _policy("sha384", _POLICY_AUTHORIZE_NV, sha384 + hashlib.sha384(index).digest())
    policy_b = _policy("sha384", _POLICY_OR, policy_a + policy_c)
    head = _head(ECC, _ENDORSEMENT | Attribute.USER_WITH_AUTH, policy_b, "sha384")
    template = head + words(AES, 256, CFB, NULL, P384, NULL, 0, 0)
    return EndorsementProfile(0x81010016, 0x01C00016, template, (policy_a, policy_c))


ENDORSEMENT_PROFILES = {
    "rsa2048": EndorsementProfile(
        0x81010001,
        0x01C00002,
        _head(RSA, _ENDORSEMENT, _policy_a("sha256"))
        + words(AES, 128, CFB, NULL, 2048, 0, 0)
        + sized(bytes(256)),
    ),
    "p256": EndorsementProfile(
        0x81010002,
        0x01C0000A,
        _head(ECC, _ENDORSEMENT, _policy_a("sha256"))
        + words(AES, 128, CFB, NULL, P256, NULL)
        + sized(bytes(32)) * 2,
    ),
    "p384": _p384(),
}

# The parent of a node's keys. It is made in the endorsement hierarchy, because quotes by keys of the owner's have
# masked counters. There, its public key also outlasts TPM2_Clear, and so tells a cleared TPM from another one.
PARENT = _head(ECC, _OWN | Attribute.RESTRICTED | Attribute.DECRYPT) + words(
    AES, 128, CFB, NULL, P256, NULL, 0, 0
)


def key_template(kind: KeyKind) -> bytes:
    """The TPMT_PUBLIC of a new P-256 key for attestation, signing or decryption."""
    scheme = words(NULL) if kind is KeyKind.DECRYPTION else words(ECDSA, HASH_IDS["sha256"])
    return _head(ECC, _OWN | kind.value) + words(NULL) + scheme + words(P256, NULL, 0, 0)
