"""A controller reads these structures from strangers: whatever they hold, it gets a value or a StructureError."""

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
    FIXED,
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
        (PARENT if kind is KeyKind.ENDORSEMENT else key_template(kind))[:-4]
        + pack_ecc_point(KEY.public_key())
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
    return (
        pack_uint16(ECDSA, HASH_IDS["sha256"])
        + pack_tpm2b(r.to_bytes(32))
        + pack_tpm2b(s.to_bytes(32))
    )


def changed(data: bytes) -> st.SearchStrategy[bytes]:
    """The data with a few bytes overwritten or added, or cut short."""
    offsets = st.integers(0, len(data))
    overwritten = st.builds(
        lambda at, new: data[:at] + new + data[at + len(new) :],
        offsets,
        st.binary(min_size=1, max_size=3),
    )
    return (overwritten | offsets.map(lambda at: data[:at])).filter(lambda each: each != data)


@given(changed(RSA_PUBLIC) | changed(PUBLICS[KeyKind.ENDORSEMENT].data))
def test_any_key_gets_a_credential_or_is_refused(data: bytes) -> None:
    with suppress(StructureError):
        assert make_credential(Public.parse(data), SIGNER.name, bytes(32)).blob


@given(changed(ATTEST))
def test_a_changed_statement_is_refused_and_does_no_harm_if_signed(data: bytes) -> None:
    with pytest.raises(StructureError):
        verify_attest(SIGNER, data, signature_of(ATTEST))
    with suppress(StructureError):
        verify_attest(SIGNER, data, signature_of(data))


@given(changed(signature_of(ATTEST)))
def test_a_changed_signature_is_refused(signature: bytes) -> None:
    with pytest.raises(StructureError):
        verify_attest(SIGNER, ATTEST, signature)


def test_signed_data_that_the_tpm_has_not_made_are_refused() -> None:
    assert verify_attest(SIGNER, ATTEST, signature_of(ATTEST)).selection == {"sha256": (7,)}
    outside = b"\0" + ATTEST[1:]
    with pytest.raises(StructureError, match="not a TPM quote"):
        verify_attest(SIGNER, outside, signature_of(outside))


def test_a_bank_cannot_hide_behind_a_second_selection_of_it() -> None:
    with pytest.raises(StructureError, match="twice"):
        Reader((2).to_bytes(4) + pack_pcr_selection({"sha256": [7]})[4:] * 2).read_pcr_selection()


@pytest.mark.parametrize("kind", KeyKind)
def test_each_attribute_of_a_kind_is_checked(kind: KeyKind) -> None:
    public = PUBLICS[kind].require_kind(kind)
    for attribute in FIXED | Attribute.RESTRICTED | Attribute.SIGN | Attribute.DECRYPT:
        with pytest.raises(StructureError):
            replace(public, attributes=public.attributes ^ attribute).require_kind(kind)
