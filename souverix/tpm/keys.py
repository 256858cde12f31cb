"""TPM-backed keys that implement the `cryptography` private key interface, and their PEM serialization."""

import base64
import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn, Self

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from souverix.tpm.device import Tpm, WrappedKey, get_shared_tpm
from souverix.tpm.structures import KeyKind, Public, Reader, StructureError, pack_tpm2b

PEM_BEGIN = b"-----BEGIN SOUVERIX TPM KEYS-----\n"
_PEM_END = b"-----END SOUVERIX TPM KEYS-----\n"
_KINDS = (KeyKind.SIGNING, KeyKind.DECRYPTION, KeyKind.ATTESTATION)


class TpmKey(ec.EllipticCurvePrivateKey):
    """A P-256 key in a TPM. Like all `Tpm` operations, `sign` and `exchange` block and can fail."""

    def __init__(self, tpm: Tpm, wrapped: WrappedKey) -> None:
        self.tpm = tpm
        self.wrapped = wrapped
        self.public = wrapped.public

    def sign(
        self, data: bytes | bytearray | memoryview, signature_algorithm: ec.EllipticCurveSignatureAlgorithm
    ) -> bytes:
        """Signs `data` and returns the DER signature. Raises ValueError for any hash other than SHA-256."""
        if not isinstance(signature_algorithm.algorithm, hashes.SHA256):
            raise ValueError("TPM keys support only SHA-256 signatures")
        return self.tpm.sign(self.wrapped, hashlib.sha256(data).digest())

    def exchange(self, algorithm: ec.ECDH, peer_public_key: ec.EllipticCurvePublicKey) -> bytes:
        """Computes the ECDH shared secret."""
        del algorithm
        return self.tpm.ecdh(self.wrapped, peer_public_key)

    def public_key(self) -> ec.EllipticCurvePublicKey:
        """Returns the public key without accessing the TPM."""
        return self.public.p256_key

    @property
    def curve(self) -> ec.EllipticCurve:
        """The key's curve, which is always P-256."""
        return ec.SECP256R1()

    @property
    def key_size(self) -> int:
        """The size in bits."""
        return self.curve.key_size

    def private_numbers(self) -> NoReturn:
        """Raises TypeError."""
        raise TypeError("a TPM private key cannot be exported")

    def private_bytes(self, *_arguments: object, **_options: object) -> NoReturn:
        """Raises TypeError."""
        self.private_numbers()

    def __eq__(self, other: object) -> bool:
        """Compares the wrapped keys."""
        return isinstance(other, TpmKey) and self.wrapped == other.wrapped

    def __hash__(self) -> int:
        """Hashes the wrapped key."""
        return hash(self.wrapped)

    def __copy__(self) -> Self:
        """Returns `self`, because the key is immutable."""
        return self

    def __deepcopy__(self, memo: object) -> Self:
        """Returns `self`, because the key is immutable."""
        return self


@dataclass(frozen=True)
class NodeKeys:
    """A node's three TPM keys, and the endorsement key fingerprints of the TPM that created them."""

    tls: TpmKey
    secrets: TpmKey
    attestation: TpmKey
    endorsement_fingerprints: tuple[str, ...]

    @property
    def tpm(self) -> Tpm:
        """The TPM that the keys belong to."""
        return self.tls.tpm

    @classmethod
    def create(cls, tpm: Tpm) -> Self:
        """Creates new keys. Blocks, and raises TpmError."""
        fingerprints = tuple(key.public.fingerprint for key in tpm.endorsement_keys())
        tls_key, secrets_key, attestation_key = (TpmKey(tpm, tpm.create(kind)) for kind in _KINDS)
        return cls(tls_key, secrets_key, attestation_key, fingerprints)

    def check(self) -> None:
        """Loads each key. Blocks, and raises TpmUnavailableError, TpmClearedError or OtherTpmError."""
        for key in (self.tls, self.secrets, self.attestation):
            self.tpm.check(key.wrapped)

    def to_pem(self) -> bytes:
        """Serializes the wrapped keys and the device path as one PEM block, which is unusable without the TPM."""
        fields = [os.fsencode(self.tpm.path), " ".join(self.endorsement_fingerprints).encode()]
        for key in (self.tls, self.secrets, self.attestation):
            fields += [key.public.data, key.wrapped.private, key.wrapped.parent_name]
        data = b"".join(map(pack_tpm2b, fields))
        # Without the checksum, a corrupt file would be misreported as a cleared or replaced TPM.
        return PEM_BEGIN + base64.encodebytes(hashlib.sha256(data).digest() + data) + _PEM_END

    @classmethod
    def from_pem(cls, text: bytes, tpm: Tpm | None = None) -> Self:
        """Parses the output of `to_pem` without accessing the TPM. Raises ValueError.

        If set, `tpm` overrides the stored device path.
        """
        data = base64.b64decode(text.partition(PEM_BEGIN)[2].partition(_PEM_END.strip())[0])
        if data[:32] != hashlib.sha256(data[32:]).digest():
            raise StructureError("the stored TPM keys are missing or corrupt")
        reader = Reader(data[32:])
        path, fingerprints = Path(os.fsdecode(reader.read_tpm2b())), reader.read_tpm2b().decode().split()
        tls_key, secrets_key, attestation_key = (
            TpmKey(
                tpm or get_shared_tpm(path),
                WrappedKey(
                    Public.parse(reader.read_tpm2b()).require_kind(kind), reader.read_tpm2b(), reader.read_tpm2b()
                ),
            )
            for kind in _KINDS
        )
        reader.expect_end()
        return cls(tls_key, secrets_key, attestation_key, tuple(fingerprints))
