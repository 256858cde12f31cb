"""The TPM's public keys and signed statements, read and verified without a TPM (Part 2)."""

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
# A restricted key signs data that begin so only if the TPM has made them.
_GENERATED = b"\xffTCG"

Selection = Mapping[str, Iterable[int]]
"""Numbers of PCRs, 0 to 23, by bank, such as `{"sha256": (0, 7)}`."""


class StructureError(ValueError):
    """Data that should come from a TPM are malformed, not supported, or not what they claim to be."""


class Attribute(IntFlag):
    """The bits of TPMA_OBJECT that matter here."""

    FIXED_TPM = 1 << 1
    FIXED_PARENT = 1 << 4
    SENSITIVE_DATA_ORIGIN = 1 << 5
    USER_WITH_AUTH = 1 << 6
    ADMIN_WITH_POLICY = 1 << 7
    NO_DA = 1 << 10
    RESTRICTED = 1 << 16
    DECRYPT = 1 << 17
    SIGN = 1 << 18


# The TPM has made the key, and never lets it out.
FIXED = Attribute.FIXED_TPM | Attribute.FIXED_PARENT | Attribute.SENSITIVE_DATA_ORIGIN
_USES = Attribute.RESTRICTED | Attribute.DECRYPT | Attribute.SIGN


class KeyKind(Enum):
    """What a key is for, as the attributes that say so."""

    ENDORSEMENT = Attribute.RESTRICTED | Attribute.DECRYPT
    ATTESTATION = Attribute.RESTRICTED | Attribute.SIGN
    SIGNING = Attribute.SIGN
    DECRYPTION = Attribute.DECRYPT


class Reader:
    """Takes big-endian fields from the front of data. Each method raises StructureError if the data do not fit."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def take(self, size_bytes: int) -> bytes:
        """The next bytes. Raises StructureError."""
        start, self._offset = self._offset, self._offset + size_bytes
        if self._offset > len(self._data):
            raise StructureError("a TPM structure ends too early")
        return self._data[start : self._offset]

    def number(self, size_bytes: int) -> int:
        """An unsigned integer."""
        return int.from_bytes(self.take(size_bytes))

    def sized(self) -> bytes:
        """The content of a TPM2B."""
        return self.take(self.number(2))

    def rest(self) -> bytes:
        """All that is left."""
        return self.take(len(self._data) - self._offset)

    def selection(self) -> dict[str, tuple[int, ...]]:
        """A TPML_PCR_SELECTION, in its order. An unknown bank is named by its number. Raises StructureError."""
        banks = {}
        for _ in range(self.number(4)):
            number = self.number(2)
            bank = _HASH_NAMES.get(number) or hex(number)
            if bank in banks:
                raise StructureError(f"the bank {bank} is selected twice")
            bits = int.from_bytes(self.take(self.number(1)), "little")
            banks[bank] = tuple(pcr for pcr in range(bits.bit_length()) if bits >> pcr & 1)
        return banks

    def end(self) -> None:
        """Checks that nothing is left. Raises StructureError."""
        if self._offset != len(self._data):
            raise StructureError("a TPM structure is followed by other data")


def sized(data: bytes) -> bytes:
    """The data as a TPM2B."""
    return len(data).to_bytes(2) + data


def words(*numbers: int) -> bytes:
    """The numbers, with 16 bits each."""
    return b"".join(number.to_bytes(2) for number in numbers)


def packed_selection(selection: Selection) -> bytes:
    """The selection as a TPML_PCR_SELECTION. Raises StructureError for an unknown bank or PCR."""
    packed = len(selection).to_bytes(4)
    for bank, numbers in selection.items():
        pcrs = set(numbers)
        if bank not in HASH_IDS or not pcrs.issubset(range(24)):
            raise StructureError(f"a TPM has the PCRs 0 to 23 in the banks {', '.join(HASH_IDS)}")
        bits = sum(1 << pcr for pcr in pcrs)
        packed += words(HASH_IDS[bank]) + b"\3" + bits.to_bytes(3, "little")
    return packed


def packed_point(key: ec.EllipticCurvePublicKey) -> bytes:
    """The key as a TPMS_ECC_POINT."""
    numbers, size_bytes = key.public_numbers(), (key.key_size + 7) // 8
    return sized(numbers.x.to_bytes(size_bytes)) + sized(numbers.y.to_bytes(size_bytes))


@dataclass(frozen=True)
class Public:
    """A public key with its attributes. They are mere claims until a TPM has vouched for `name`.

    `data` is the TPMT_PUBLIC. `aes_bits` is 0 unless the key protects other keys.
    """

    data: bytes
    key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey
    attributes: int
    hash_name: str
    aes_bits: int

    def __hash__(self) -> int:
        """Keys themselves have no hash."""
        return hash(self.data)

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Reads a TPMT_PUBLIC of RSA 2048, P-256 or P-384. Raises StructureError."""
        reader = Reader(data)
        algorithm, hash_name = reader.number(2), _HASH_NAMES.get(reader.number(2), "")
        if algorithm not in (RSA, ECC) or hash_name not in ("sha256", "sha384"):
            raise StructureError("the key is not an RSA or ECC key with SHA-256 or SHA-384")
        attributes = reader.number(4)
        reader.sized()  # the policy
        aes_bits = 0
        if (cipher := reader.number(2)) != NULL:
            aes_bits = reader.number(2)
            if (cipher, reader.number(2)) != (AES, CFB) or aes_bits not in (128, 256):
                raise StructureError("the key's cipher is not AES-128 or AES-256 in CFB mode")
        if reader.number(2) != NULL:
            reader.take(2)  # the scheme's hash
        key = _rsa_key(reader) if algorithm == RSA else _ecc_key(reader)
        reader.end()
        return cls(data, key, attributes, hash_name, aes_bits)

    @property
    def name(self) -> bytes:
        """What a TPM calls the key: a digest of key and attributes (Part 1, "Names")."""
        return words(HASH_IDS[self.hash_name]) + hashlib.new(self.hash_name, self.data).digest()

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the SubjectPublicKeyInfo, as 64 hexadecimal digits."""
        info = self.key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(info).hexdigest()

    @property
    def p256_key(self) -> ec.EllipticCurvePublicKey:
        """The key. Raises StructureError unless it is on P-256."""
        if isinstance(self.key, ec.EllipticCurvePublicKey) and self.key.key_size == 256:
            return self.key
        raise StructureError("the key is not on the curve P-256")

    @property
    def point(self) -> bytes:
        """`p256_key` as an uncompressed point of 65 bytes."""
        return self.p256_key.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)

    def checked(self, kind: KeyKind) -> Self:
        """Returns itself. Raises StructureError if the key can leave its TPM, or is of another kind."""
        what = f"{kind.name.lower()} key"
        if self.attributes & int(FIXED) != FIXED:
            raise StructureError(f"the {what} can exist outside its TPM")
        fits = self.aes_bits > 0 if kind is KeyKind.ENDORSEMENT else self.key.key_size == 256
        if self.attributes & int(_USES) != kind.value or not fits:
            raise StructureError(f"the {what} has the attributes or the size of another kind")
        return self


def _rsa_key(reader: Reader) -> rsa.RSAPublicKey:
    bits, exponent, modulus = reader.number(2), reader.number(4), int.from_bytes(reader.sized())
    if (bits, modulus.bit_length(), modulus % 2) != (2048, 2048, 1) or exponent not in (0, 65537):
        raise StructureError("the key is not an RSA key of 2048 bits with the exponent 65537")
    return rsa.RSAPublicNumbers(65537, modulus).public_key()


def _ecc_key(reader: Reader) -> ec.EllipticCurvePublicKey:
    curve, derivation = _CURVES.get(reader.number(2)), reader.number(2)
    if curve is None or derivation != NULL:
        raise StructureError("the key is not a plain key on P-256 or P-384")
    x, y = (reader.sized().rjust(curve.key_size // 8, b"\0") for _ in range(2))
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(curve, b"\4" + x + y)
    except ValueError as error:
        raise StructureError("the key is not a point of its curve") from error


class Counters(NamedTuple):
    """For one attestation key they only grow, compared in this order. The clock alone can step back."""

    reset: int
    restart: int
    clock_ms: int


class Signed(NamedTuple):
    """A TPMS_ATTEST, and the attestation key's TPMT_SIGNATURE of it."""

    attest: bytes
    signature: bytes


@dataclass(frozen=True)
class Attest:
    """What a TPM has stated. `certified_name` is empty in a quote; `selection` and `digest` in a certification.

    `digest` is the SHA-256 of the selected PCRs. Check `selection` first: an inactive bank has no PCRs in it.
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
    """A TPMT_SIGNATURE in DER. Raises StructureError unless it is ECDSA with SHA-256."""
    reader = Reader(signature)
    if (reader.number(2), reader.number(2)) != (ECDSA, HASH_IDS["sha256"]):
        raise StructureError("the signature is not ECDSA with SHA-256")
    r, s = int.from_bytes(reader.sized()), int.from_bytes(reader.sized())
    reader.end()
    return encode_dss_signature(r, s)


def verified_attest(attestation_key: Public, attest: bytes, signature: bytes) -> Attest:
    """Reads a quote or a certification. Raises StructureError unless the key's TPM has made it.

    The caller has checked the kind of the key, and compares `extra_data` with its nonce.
    """
    try:
        attestation_key.p256_key.verify(der_signature(signature), attest, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature as error:
        raise StructureError("the signature is not that of the attestation key") from error
    reader = Reader(attest)
    magic, kind = reader.take(4), reader.number(2)
    if magic != _GENERATED or kind not in (CERTIFICATION, QUOTE):
        raise StructureError("the signed data are not a TPM's quote or certification")
    reader.sized()  # the signer's qualified name
    extra_data, clock_ms = reader.sized(), reader.number(8)
    counters = Counters(reader.number(4), reader.number(4), clock_ms)
    safe, firmware = bool(reader.number(1)), reader.number(8)
    if kind == QUOTE:
        name, selection, digest = b"", reader.selection(), reader.sized()
    else:
        name, selection, digest = reader.sized(), {}, b""
        reader.sized()  # the qualified name
    reader.end()
    return Attest(kind, extra_data, counters, safe, firmware, name, selection, digest)
