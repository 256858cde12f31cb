"""Parses and verifies TPM public keys and attestations in software (TPM 2.0 Library, Part 2)."""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, IntFlag
from typing import NamedTuple, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

# Values of TPM_ALG_ID.
RSA, AES, NULL, ECDSA, ECC, CFB = 0x01, 0x06, 0x10, 0x18, 0x23, 0x43
HASH_IDS = {"sha1": 0x04, "sha256": 0x0B, "sha384": 0x0C, "sha512": 0x0D}
_HASH_NAMES = {number: name for name, number in HASH_IDS.items()}
# Values of TPM_ECC_CURVE.
P256, P384 = 3, 4
_CURVES = {P256: ec.SECP256R1(), P384: ec.SECP384R1()}
# Values of TPM_ST.
CERTIFICATION, QUOTE = 0x8017, 0x8018
# TPM_GENERATED_VALUE. A restricted key signs data with this prefix only if the TPM itself generated the data.
_TPM_GENERATED_MAGIC = b"\xffTCG"

Selection = Mapping[str, Iterable[int]]
"""PCR indexes (0 to 23) by bank, such as `{"sha256": (0, 7)}`."""


class StructureError(ValueError):
    """A TPM structure is malformed, is unsupported, or failed verification."""


class Attribute(IntFlag):
    """The TPMA_OBJECT bits that this package uses."""

    FIXED_TPM = 1 << 1
    FIXED_PARENT = 1 << 4
    SENSITIVE_DATA_ORIGIN = 1 << 5
    USER_WITH_AUTH = 1 << 6
    ADMIN_WITH_POLICY = 1 << 7
    NO_DA = 1 << 10
    RESTRICTED = 1 << 16
    DECRYPT = 1 << 17
    SIGN = 1 << 18


# The attributes of a key that was generated in the TPM and cannot be exported.
FIXED_KEY_ATTRIBUTES = Attribute.FIXED_TPM | Attribute.FIXED_PARENT | Attribute.SENSITIVE_DATA_ORIGIN
_USAGE_ATTRIBUTES = Attribute.RESTRICTED | Attribute.DECRYPT | Attribute.SIGN


class KeyKind(Enum):
    """A key's purpose. Each value is the corresponding set of usage attributes."""

    ENDORSEMENT = Attribute.RESTRICTED | Attribute.DECRYPT
    ATTESTATION = Attribute.RESTRICTED | Attribute.SIGN
    SIGNING = Attribute.SIGN
    DECRYPTION = Attribute.DECRYPT


class Reader:
    """Reads big-endian fields sequentially from a buffer. Methods raise StructureError if the data is malformed."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def read_bytes(self, size_bytes: int) -> bytes:
        """Reads the next `size_bytes` bytes. Raises StructureError."""
        start, self._offset = self._offset, self._offset + size_bytes
        if self._offset > len(self._data):
            raise StructureError("truncated TPM structure")
        return self._data[start : self._offset]

    def read_uint(self, size_bytes: int) -> int:
        """Reads an unsigned integer."""
        return int.from_bytes(self.read_bytes(size_bytes))

    def read_tpm2b(self) -> bytes:
        """Reads the contents of a length-prefixed TPM2B."""
        return self.read_bytes(self.read_uint(2))

    def read_remaining(self) -> bytes:
        """Reads all remaining bytes."""
        return self.read_bytes(len(self._data) - self._offset)

    def read_pcr_selection(self) -> dict[str, tuple[int, ...]]:
        """Reads a TPML_PCR_SELECTION in order. Unknown banks are named by their hex ID. Raises StructureError."""
        banks = {}
        for _ in range(self.read_uint(4)):
            algorithm_id = self.read_uint(2)
            bank = _HASH_NAMES.get(algorithm_id) or hex(algorithm_id)
            if bank in banks:
                raise StructureError(f"PCR bank {bank} is selected twice")
            bitmap = int.from_bytes(self.read_bytes(self.read_uint(1)), "little")
            banks[bank] = tuple(pcr for pcr in range(bitmap.bit_length()) if bitmap >> pcr & 1)
        return banks

    def expect_end(self) -> None:
        """Raises StructureError if any unread data remains."""
        if self._offset != len(self._data):
            raise StructureError("unexpected trailing data after TPM structure")


def pack_tpm2b(data: bytes) -> bytes:
    """Encodes data as a length-prefixed TPM2B."""
    return len(data).to_bytes(2) + data


def pack_uint16(*numbers: int) -> bytes:
    """Encodes numbers as big-endian 16-bit integers."""
    return b"".join(number.to_bytes(2) for number in numbers)


def pack_pcr_selection(selection: Selection) -> bytes:
    """Encodes a TPML_PCR_SELECTION. Raises StructureError for an unknown bank or PCR."""
    packed_selection = len(selection).to_bytes(4)
    for bank, pcr_indices in selection.items():
        pcrs = set(pcr_indices)
        if bank not in HASH_IDS or not pcrs.issubset(range(24)):
            raise StructureError(f"invalid PCR selection: expected PCRs 0 to 23 in the banks {', '.join(HASH_IDS)}")
        bitmap = sum(1 << pcr for pcr in pcrs)
        packed_selection += pack_uint16(HASH_IDS[bank]) + b"\3" + bitmap.to_bytes(3, "little")
    return packed_selection


def pack_ecc_point(key: ec.EllipticCurvePublicKey) -> bytes:
    """Encodes a public key as a TPMS_ECC_POINT."""
    numbers, size_bytes = key.public_numbers(), (key.key_size + 7) // 8
    return pack_tpm2b(numbers.x.to_bytes(size_bytes)) + pack_tpm2b(numbers.y.to_bytes(size_bytes))


@dataclass(frozen=True)
class Public:
    """A TPM public key and its attributes. The attributes are untrusted until a TPM has certified `name`.

    `data` is the raw TPMT_PUBLIC. `aes_bits` is 0 unless this is a storage key.
    """

    data: bytes
    key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey
    attributes: int
    hash_name: str
    aes_bits: int

    def __hash__(self) -> int:
        """Hashes the raw data, because `cryptography` key objects are not hashable."""
        return hash(self.data)

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Parses the TPMT_PUBLIC of an RSA 2048, P-256 or P-384 key. Raises StructureError."""
        reader = Reader(data)
        algorithm, hash_name = reader.read_uint(2), _HASH_NAMES.get(reader.read_uint(2), "")
        if algorithm not in (RSA, ECC) or hash_name not in ("sha256", "sha384"):
            raise StructureError("the key is not an RSA or ECC key with SHA-256 or SHA-384")
        attributes = reader.read_uint(4)
        reader.read_tpm2b()  # Skip the policy.
        aes_bits = 0
        if (cipher := reader.read_uint(2)) != NULL:
            aes_bits = reader.read_uint(2)
            if (cipher, reader.read_uint(2)) != (AES, CFB) or aes_bits not in (128, 256):
                raise StructureError("the key's cipher is not AES-128 or AES-256 in CFB mode")
        if reader.read_uint(2) != NULL:
            reader.read_bytes(2)  # Skip the scheme's hash algorithm.
        key = _read_rsa_key(reader) if algorithm == RSA else _read_ecc_key(reader)
        reader.expect_end()
        return cls(data, key, attributes, hash_name, aes_bits)

    @property
    def name(self) -> bytes:
        """The key's TPM name, which is a digest of the key and its attributes (Part 1, "Names")."""
        return pack_uint16(HASH_IDS[self.hash_name]) + hashlib.new(self.hash_name, self.data).digest()

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the SubjectPublicKeyInfo, as 64 hexadecimal digits."""
        info = self.key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(info).hexdigest()

    @property
    def p256_key(self) -> ec.EllipticCurvePublicKey:
        """The public key. Raises StructureError unless it is a P-256 key."""
        if isinstance(self.key, ec.EllipticCurvePublicKey) and self.key.key_size == 256:
            return self.key
        raise StructureError("the key is not a P-256 key")

    @property
    def point(self) -> bytes:
        """`p256_key` as an uncompressed point of 65 bytes."""
        return self.p256_key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)

    def require_kind(self, kind: KeyKind) -> Self:
        """Returns `self`. Raises StructureError if the key can exist outside its TPM or is of a different kind."""
        description = f"{kind.name.lower()} key"
        if self.attributes & int(FIXED_KEY_ATTRIBUTES) != FIXED_KEY_ATTRIBUTES:
            raise StructureError(f"the {description} is not bound to its TPM")
        has_valid_size = self.aes_bits > 0 if kind is KeyKind.ENDORSEMENT else self.key.key_size == 256
        if self.attributes & int(_USAGE_ATTRIBUTES) != kind.value or not has_valid_size:
            raise StructureError(f"the {description} has the wrong usage attributes or key size")
        return self


def _read_rsa_key(reader: Reader) -> rsa.RSAPublicKey:
    bits, exponent, modulus = reader.read_uint(2), reader.read_uint(4), int.from_bytes(reader.read_tpm2b())
    if (bits, modulus.bit_length(), modulus % 2) != (2048, 2048, 1) or exponent not in (0, 65537):
        raise StructureError("unsupported RSA key: expected 2048 bits and exponent 65537")
    return rsa.RSAPublicNumbers(65537, modulus).public_key()


def _read_ecc_key(reader: Reader) -> ec.EllipticCurvePublicKey:
    curve, derivation = _CURVES.get(reader.read_uint(2)), reader.read_uint(2)
    if curve is None or derivation != NULL:
        raise StructureError("unsupported ECC key: expected P-256 or P-384 without a KDF")
    x, y = (reader.read_tpm2b().rjust(curve.key_size // 8, b"\0") for _ in range(2))
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(curve, b"\4" + x + y)
    except ValueError as error:
        raise StructureError("the public key is not a point on its curve") from error


class Counters(NamedTuple):
    """TPM clock counters. The tuple never decreases for one attestation key, although `clock_ms` alone can."""

    reset: int
    restart: int
    clock_ms: int


class SignedAttest(NamedTuple):
    """A TPMS_ATTEST and the attestation key's TPMT_SIGNATURE over it."""

    attest: bytes
    signature: bytes


@dataclass(frozen=True)
class Attest:
    """A parsed TPMS_ATTEST. A certification sets `certified_name`; a quote sets `selection` and `digest`.

    `digest` is the SHA-256 of the selected PCRs. Check `selection` before using it, because the TPM silently omits the
    PCRs of an inactive bank.
    """

    type: int
    extra_data: bytes
    counters: Counters
    safe: bool
    firmware: int
    certified_name: bytes
    selection: Mapping[str, tuple[int, ...]]
    digest: bytes


def der_signature(signature: bytes) -> bytes:
    """Converts a TPMT_SIGNATURE to DER. Raises StructureError unless it is ECDSA with SHA-256."""
    reader = Reader(signature)
    if (reader.read_uint(2), reader.read_uint(2)) != (ECDSA, HASH_IDS["sha256"]):
        raise StructureError("the signature is not ECDSA with SHA-256")
    r, s = int.from_bytes(reader.read_tpm2b()), int.from_bytes(reader.read_tpm2b())
    reader.expect_end()
    return encode_dss_signature(r, s)


def verify_attest(attestation_key: Public, attest: bytes, signature: bytes) -> Attest:
    """Verifies and parses a quote or certification. Raises StructureError unless the key's TPM generated it.

    The caller must check the key's kind, and compare `extra_data` with its nonce.
    """
    try:
        attestation_key.p256_key.verify(der_signature(signature), attest, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature as error:
        raise StructureError("the signature does not match the attestation key") from error
    reader = Reader(attest)
    magic, kind = reader.read_bytes(4), reader.read_uint(2)
    if magic != _TPM_GENERATED_MAGIC or kind not in (CERTIFICATION, QUOTE):
        raise StructureError("the signed data is not a TPM quote or certification")
    reader.read_tpm2b()  # Skip the signer's qualified name.
    extra_data, clock_ms = reader.read_tpm2b(), reader.read_uint(8)
    counters = Counters(reader.read_uint(4), reader.read_uint(4), clock_ms)
    is_clock_safe, firmware_version = bool(reader.read_uint(1)), reader.read_uint(8)
    if kind == QUOTE:
        name, selection, digest = b"", reader.read_pcr_selection(), reader.read_tpm2b()
    else:
        name, selection, digest = reader.read_tpm2b(), {}, b""
        reader.read_tpm2b()  # Skip the qualified name.
    reader.expect_end()
    return Attest(kind, extra_data, counters, is_clock_safe, firmware_version, name, selection, digest)
