"""Parsing untrusted TPM structures either returns a value or raises `StructureError`."""

from contextlib import suppress
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from hypothesis import given
from hypothesis import strategies as st

from souverix.tpm.credentials import make_credential
from souverix.tpm.structures import (
    ECDSA,
    FIXED_KEY_ATTRIBUTES,
    HASH_IDS,
    QUOTE,
    Attribute,
    KeyKind,
    Public,
    Reader,
    StructureError,
    pack_ecc_point,
    pack_pcr_selection,
    pack_tpm2b,
    pack_uint16,
    verify_attest,
)
from souverix.tpm.templates import ENDORSEMENT_PROFILES, PARENT, key_template

KEY = ec.derive_private_key(7, ec.SECP256R1())
PUBLICS = {
    kind: Public.parse(
        (PARENT if kind is KeyKind.ENDORSEMENT else key_template(kind))[:-4] + pack_ecc_point(KEY.public_key())
    )
    for kind in KeyKind
}
RSA_PUBLIC = ENDORSEMENT_PROFILES["rsa2048"].template[:-256] + b"\xc5" * 256
SIGNER = PUBLICS[KeyKind.ATTESTATION]
ATTEST = (
    b"\xffTCG"
    + pack_uint16(QUOTE, 0)
    + pack_tpm2b(b"nonce")
    + bytes(25)
    + pack_pcr_selection({"sha256": [7]})
    + pack_tpm2b(bytes(32))
)


def signature_of(data: bytes) -> bytes:
    r, s = decode_dss_signature(KEY.sign(data, ec.ECDSA(hashes.SHA256())))
    return pack_uint16(ECDSA, HASH_IDS["sha256"]) + pack_tpm2b(r.to_bytes(32)) + pack_tpm2b(s.to_bytes(32))


def mutations_of(data: bytes) -> st.SearchStrategy[bytes]:
    """The data with a few bytes overwritten or added, or cut short."""
    offsets = st.integers(0, len(data))
    overwritten = st.builds(
        lambda at, new: data[:at] + new + data[at + len(new) :], offsets, st.binary(min_size=1, max_size=3)
    )
    return (overwritten | offsets.map(lambda at: data[:at])).filter(lambda candidate: candidate != data)


@given(mutations_of(RSA_PUBLIC) | mutations_of(PUBLICS[KeyKind.ENDORSEMENT].data))
def test_any_key_gets_a_credential_or_is_rejected(data: bytes) -> None:
    with suppress(StructureError):
        assert make_credential(Public.parse(data), SIGNER.name, bytes(32)).blob


@given(mutations_of(ATTEST))
def test_modified_statement_is_rejected_and_parsed_safely_if_signed_again(data: bytes) -> None:
    with pytest.raises(StructureError):
        verify_attest(SIGNER, data, signature_of(ATTEST))
    with suppress(StructureError):
        verify_attest(SIGNER, data, signature_of(data))


@given(mutations_of(signature_of(ATTEST)))
def test_modified_signature_is_rejected(signature: bytes) -> None:
    with pytest.raises(StructureError):
        verify_attest(SIGNER, ATTEST, signature)


def test_signed_data_not_generated_by_the_tpm_is_rejected() -> None:
    assert verify_attest(SIGNER, ATTEST, signature_of(ATTEST)).selection == {"sha256": (7,)}
    outside = b"\0" + ATTEST[1:]
    with pytest.raises(StructureError, match="not a TPM quote"):
        verify_attest(SIGNER, outside, signature_of(outside))


def test_duplicate_selection_cannot_hide_a_pcr_bank() -> None:
    with pytest.raises(StructureError, match="twice"):
        Reader((2).to_bytes(4) + pack_pcr_selection({"sha256": [7]})[4:] * 2).read_pcr_selection()


@pytest.mark.parametrize("kind", KeyKind)
def test_every_required_key_attribute_is_checked(kind: KeyKind) -> None:
    public = PUBLICS[kind].require_kind(kind)
    for attribute in FIXED_KEY_ATTRIBUTES | Attribute.RESTRICTED | Attribute.SIGN | Attribute.DECRYPT:
        with pytest.raises(StructureError):
            replace(public, attributes=public.attributes ^ attribute).require_kind(kind)
