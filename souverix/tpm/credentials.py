"""A software implementation of TPM2_MakeCredential (TPM 2.0 Library, Part 1, "Credential Protection")."""

import hashlib
import hmac
import os
from typing import NamedTuple

from cryptography.hazmat.decrepit.ciphers.modes import CFB
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from souverix.tpm.structures import KeyKind, Public, Reader, pack_ecc_point, pack_tpm2b

_LABEL = b"IDENTITY\0"
# No derived key is longer than a digest, so each derivation has one round.
_FIRST_ROUND = (1).to_bytes(4)


class Credential(NamedTuple):
    """The contents of a TPM2B_ID_OBJECT and a TPM2B_ENCRYPTED_SECRET, without their sizes."""

    blob: bytes
    encrypted_seed: bytes


def make_credential(endorsement_key: Public, name: bytes, secret: bytes) -> Credential:
    """Encrypts a secret of up to 32 bytes for the TPM that holds both the endorsement key and the key named `name`.

    Raises StructureError if `endorsement_key` is not a valid endorsement key.
    """
    hash_name = endorsement_key.require_kind(KeyKind.ENDORSEMENT).hash_name
    seed, encrypted_seed = _new_seed(endorsement_key)

    def derive_key(purpose: bytes, bits: int) -> bytes:
        return hmac.digest(seed, _FIRST_ROUND + purpose + bits.to_bytes(4), hash_name)[: bits // 8]

    aes = algorithms.AES(derive_key(b"STORAGE\0" + name, endorsement_key.aes_bits))
    encryptor = Cipher(aes, CFB(bytes(16))).encryptor()
    ciphertext = encryptor.update(pack_tpm2b(secret)) + encryptor.finalize()
    integrity = hmac.digest(derive_key(b"INTEGRITY\0", len(seed) * 8), ciphertext + name, hash_name)
    return Credential(pack_tpm2b(integrity) + ciphertext, encrypted_seed)


def _new_seed(public: Public) -> tuple[bytes, bytes]:
    """Generates a random seed. Returns it and the encapsulated form from which the TPM recovers it."""
    if isinstance(public.key, rsa.RSAPublicKey):
        algorithm = hashes.SHA256() if public.hash_name == "sha256" else hashes.SHA384()
        seed = os.urandom(algorithm.digest_size)
        scheme = padding.OAEP(padding.MGF1(algorithm), algorithm, _LABEL)
        return seed, public.key.encrypt(seed, scheme)
    ephemeral_key = ec.generate_private_key(public.key.curve)
    point = pack_ecc_point(ephemeral_key.public_key())
    x_coordinates = Reader(point).read_tpm2b() + Reader(pack_ecc_point(public.key)).read_tpm2b()
    shared_secret = ephemeral_key.exchange(ec.ECDH(), public.key)
    return hashlib.new(public.hash_name, _FIRST_ROUND + shared_secret + _LABEL + x_coordinates).digest(), point
