"""TPM2_MakeCredential without a TPM (Part 1, "Credential Protection")."""

import hashlib
import hmac
import os
from typing import NamedTuple

from cryptography.hazmat.decrepit.ciphers.modes import CFB
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from souverix.tpm.structures import KeyKind, Public, Reader, packed_point, sized

_LABEL = b"IDENTITY\0"
# No derived key is longer than a digest, so each derivation has one round.
_FIRST_ROUND = (1).to_bytes(4)


class Credential(NamedTuple):
    """The contents of a TPM2B_ID_OBJECT and a TPM2B_ENCRYPTED_SECRET, without their sizes."""

    blob: bytes
    encrypted_seed: bytes


def make_credential(endorsement_key: Public, name: bytes, secret: bytes) -> Credential:
    """Encrypts at most 32 bytes. Only the TPM with the endorsement key reveals them, and only if it has the named key.

    Raises StructureError if the key is no endorsement key.
    """
    hash_name = endorsement_key.checked(KeyKind.ENDORSEMENT).hash_name
    seed, encrypted_seed = _new_seed(endorsement_key)

    def derived(purpose: bytes, bits: int) -> bytes:
        return hmac.digest(seed, _FIRST_ROUND + purpose + bits.to_bytes(4), hash_name)[: bits // 8]

    aes = algorithms.AES(derived(b"STORAGE\0" + name, endorsement_key.aes_bits))
    encryptor = Cipher(aes, CFB(bytes(16))).encryptor()
    encrypted = encryptor.update(sized(secret)) + encryptor.finalize()
    integrity = hmac.digest(derived(b"INTEGRITY\0", len(seed) * 8), encrypted + name, hash_name)
    return Credential(sized(integrity) + encrypted, encrypted_seed)


def _new_seed(public: Public) -> tuple[bytes, bytes]:
    """A random seed, and the form from which the TPM gets it."""
    if isinstance(public.key, rsa.RSAPublicKey):
        algorithm = hashes.SHA256() if public.hash_name == "sha256" else hashes.SHA384()
        seed = os.urandom(algorithm.digest_size)
        scheme = padding.OAEP(padding.MGF1(algorithm), algorithm, _LABEL)
        return seed, public.key.encrypt(seed, scheme)
    ephemeral = ec.generate_private_key(public.key.curve)
    point = packed_point(ephemeral.public_key())
    both_x = Reader(point).sized() + Reader(packed_point(public.key)).sized()
    shared = ephemeral.exchange(ec.ECDH(), public.key)
    return hashlib.new(public.hash_name, _FIRST_ROUND + shared + _LABEL + both_x).digest(), point
