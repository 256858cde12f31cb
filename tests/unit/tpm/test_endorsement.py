"""The chain from an endorsement key certificate to a manufacturer's root CA.

The certificates are generated, in the shapes of real ones. Unless a test names another source, the originals are in
github.com/loicsikidi/tpm-ca-certificates at commit 366e970. OpenSSL 3.0 accepts them.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.pkix.certificates import CertificateError
from souverix.tpm.certificates import parse_certificate
from souverix.tpm.endorsement import (
    ENDORSEMENT_USAGE,
    MAX_INTERMEDIATES,
    MAX_MANUFACTURER_CAS,
    ManufacturerCas,
    parse_endorsement_certificate,
    parse_intermediates,
)
from tests.unit.tpm.certificate_shapes import (
    CA,
    EK,
    ENDORSEMENT,
    FALSE,
    KEY_AGREEMENT,
    NULL,
    SIGNING,
    TRUE,
    UTF8_STRING,
    CertifiedKey,
    basic_constraints,
    common_name,
    encode,
    extended_usage,
    extension,
    padding_extension,
    sequence,
    unsorted_name,
)

NOW = datetime(2030, 1, 1, tzinfo=UTC)
ROOT = CertifiedKey("root")
# Infineon's CAs have the extended key usage of an endorsement key, and a path length limit of 0.
FACTORY = CertifiedKey("factory", ROOT, [basic_constraints(TRUE, encode(2, b"\0")), ENDORSEMENT])
TPM = CertifiedKey("tpm", FACTORY, EK)
SERVER_USAGE = extended_usage("1.3.6.1.5.5.7.3.1")
UNKNOWN_EXTENSION = extension("2.999.2", NULL)


def verify(
    leaf: CertifiedKey, trusted: Sequence[CertifiedKey] = (FACTORY, ROOT), in_tpm: Sequence[CertifiedKey] = ()
) -> str:
    """Returns the name of the root CA. Every certificate from the TPM is followed by padding."""
    cas = ManufacturerCas("".join(ca.pem for ca in trusted))
    certificate = parse_endorsement_certificate(leaf.der + b"\xff\xff", leaf.public_key)
    intermediates = parse_intermediates(b"".join(ca.der + b"\xff\0" for ca in in_tpm))
    return cas.roots[cas.verify(certificate, intermediates, NOW)]


def test_certificate_must_match_the_key_and_chain_to_the_manufacturer_root() -> None:
    assert verify(TPM, [FACTORY, CertifiedKey("second"), ROOT]) == "CN=root"
    with pytest.raises(CertificateError, match="issuer 'CN=factory' is not among the trusted"):
        verify(TPM, [ROOT])
    with pytest.raises(CertificateError, match="for a different key"):
        parse_endorsement_certificate(TPM.der, ROOT.public_key)
    with pytest.raises(CertificateError, match="has no certificate"):
        parse_endorsement_certificate(b"", TPM.public_key)


def test_intel_root_has_a_null_parameter_in_its_ecdsa_algorithm() -> None:
    root = CertifiedKey("OnDie", algorithm_parameters=NULL)
    assert verify(CertifiedKey("tpm", root, EK), [root]) == "CN=OnDie"


def test_intel_certificate_encodes_default_values() -> None:
    """Source: tpm2-tss pull request 2943. asn1crypto 1.5.1 would re-encode the one whose length ends in 0x80."""
    extensions = [basic_constraints(FALSE), extended_usage(ENDORSEMENT_USAGE, critical=FALSE)]
    leaf = CertifiedKey("tpm", FACTORY, [*extensions, padding_extension(256)])
    longer_leaf = CertifiedKey("tpm", FACTORY, [*extensions, padding_extension(256 + 0x384 - len(leaf.signed_data))])
    assert longer_leaf.signed_data.startswith(b"\x30\x82\x03\x80")
    assert verify(leaf) == verify(longer_leaf) == "CN=root"


def test_intel_stores_three_intermediates_in_the_tpm() -> None:
    """Applies from the 11th Core generation. Sources: tpm2-tss issue 2934 and keylime pull request 1668."""
    rom = CertifiedKey("ROM", ROOT)
    kernel = CertifiedKey("Kernel", rom)
    ptt = CertifiedKey("PTT", kernel)
    leaf = CertifiedKey("tpm", ptt, EK)
    assert verify(leaf, in_tpm=[ptt, kernel, rom]) == verify(leaf, in_tpm=[rom, ptt, ROOT, kernel]) == "CN=root"
    with pytest.raises(CertificateError, match="issuer 'CN=ROM' is not among the trusted"):
        verify(leaf, in_tpm=[ptt, kernel])


def test_nuvoton_name_is_an_unsorted_set() -> None:
    """Applies to the roots 1110, 1111, 2110, 2111 and 2112, and to their chips (keylime issue 944)."""
    root = CertifiedKey(unsorted_name("Root 2111"))
    assert verify(CertifiedKey("tpm", root, EK), [root]) == "CN=Root 2111+C=ZZ"


def test_stmicroelectronics_names_an_issuer_with_a_different_string_type() -> None:
    ca = CertifiedKey("ECC Intermediate 02", ROOT, issuer_name=common_name("root", UTF8_STRING))
    assert verify(CertifiedKey("tpm", ca, EK), [ROOT, ca]) == "CN=root"


def test_google_cloud_certificate_has_no_extended_key_usage() -> None:
    """Source: certificates from "EK/AK CA Intermediate" in github.com/google/go-tpm-tools v0.4.11."""
    leaf = CertifiedKey("tpm", FACTORY, [basic_constraints(), KEY_AGREEMENT])
    assert verify(leaf) == "CN=root"
    with pytest.raises(CertificateError, match="'CN=factory' must be among the manufacturer's"):
        verify(leaf, [ROOT], in_tpm=[FACTORY])


def test_renewed_root_is_preferred_to_its_expired_certificate() -> None:
    expired_root = CertifiedKey("root", key=ROOT.key, years=(2010, 2020))
    assert verify(TPM, [expired_root, ROOT, FACTORY]) == verify(TPM, [ROOT, expired_root, FACTORY]) == "CN=root"


@pytest.mark.parametrize("scheme", [padding.PKCS1v15(), padding.PSS(padding.MGF1(hashes.SHA384()), 48)])
def test_rsa_signatures_are_verified(scheme: padding.PKCS1v15 | padding.PSS) -> None:
    key, name = rsa.generate_private_key(65537, 2048), x509.Name.from_rfc4514_string("CN=root")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, NOW, NOW)
    der = builder.sign(key, hashes.SHA384(), rsa_padding=scheme).public_bytes(Encoding.DER)
    root = parse_certificate(der)
    assert root.is_signed_by(root)
    assert not parse_certificate(der.replace(b"root", b"ROOT")).is_signed_by(root)
    assert not root.is_signed_by(parse_certificate(ROOT.der))
    assert not parse_certificate(ROOT.der).is_signed_by(root)


@pytest.mark.parametrize(
    ("leaf", "reason"),
    [
        (CertifiedKey("tpm", CertifiedKey("factory"), EK), "no valid signature from 'CN=factory'"),
        (CertifiedKey("tpm", FACTORY, EK, years=(2018, 2028)), "expired at 2028-01-01"),
        (CertifiedKey("tpm", FACTORY, EK, years=(2031, 2040)), "not valid until 2031-01-01"),
        (CertifiedKey("tpm", FACTORY, EK, years=(0, 2040)), "malformed validity period"),
        (CertifiedKey("tpm", FACTORY, EK, uses_sha1=True), "signed with SHA-1"),
        (CertifiedKey("tpm", FACTORY, [*EK, UNKNOWN_EXTENSION]), "critical extension 2.999.2"),
        (CertifiedKey("tpm", FACTORY, [SIGNING, *EK]), "duplicate extension"),
        (CertifiedKey("tpm", FACTORY, [*EK, padding_extension(4096)]), "larger than 4096 bytes"),
        (
            CertifiedKey("tpm", FACTORY, [extension("2.5.29.15", encode(3, bytes(3000)))]),
            "key_usage extension is larger than 256 bytes",
        ),
        (CertifiedKey("tpm", FACTORY, EK * 11), "more than 32 extensions"),
        (CertifiedKey("tpm" * 200, FACTORY, EK), "name longer than 512 bytes"),
        (CertifiedKey("attestation key", FACTORY, [SIGNING]), "key usage"),
        (CertifiedKey("attestation key", FACTORY, [SIGNING, ENDORSEMENT]), "key usage"),
        (CertifiedKey("no usage", FACTORY, [basic_constraints()]), "key usage"),
        (CertifiedKey("client", FACTORY, [KEY_AGREEMENT, extended_usage("1.3.6.1.5.5.7.3.2")]), "key usage"),
        (FACTORY, "key usage"),
    ],
)
def test_invalid_certificate_is_rejected_with_the_reason(leaf: CertifiedKey, reason: str) -> None:
    with pytest.raises(CertificateError, match=reason):
        verify(leaf)


@pytest.mark.parametrize(
    ("ca", "reason"),
    [
        (CertifiedKey("self-signed"), "'CN=self-signed' is not among the trusted"),
        (CertifiedKey("root"), "no valid signature from 'CN=root'"),
        (CertifiedKey("ca", CertifiedKey("root")), "CA 'CN=ca' has no valid signature from 'CN=root'"),
        (TPM, "'CN=tpm' is not allowed to sign"),
        (CertifiedKey("ca", ROOT, [padding_extension(1)]), "'CN=ca' is not allowed to sign"),
        (CertifiedKey("ca", ROOT, [basic_constraints(FALSE)]), "'CN=ca' is not allowed to sign"),
        (CertifiedKey("ca", ROOT, [basic_constraints(TRUE), SIGNING]), "'CN=ca' is not allowed to sign"),
        (CertifiedKey("ca", FACTORY), "path length limit of CA 'CN=factory'"),
        (CertifiedKey("ca", ROOT, years=(2020, 2029)), "CA 'CN=ca' expired"),
        (CertifiedKey("ca", ROOT, uses_sha1=True), "CA 'CN=ca' is signed with SHA-1"),
        (CertifiedKey("ca", ROOT, [*CA, UNKNOWN_EXTENSION]), "critical extension"),
        (CertifiedKey("ca", ROOT, [*CA, SERVER_USAGE]), "CA 'CN=ca' is restricted to other purposes"),
    ],
)
def test_forged_chain_from_the_tpm_is_rejected_with_the_reason(ca: CertifiedKey, reason: str) -> None:
    lower_ca = CertifiedKey("lower", ca)
    for issuer in (ca, lower_ca):
        with pytest.raises(CertificateError, match=reason):
            verify(CertifiedKey("forged", issuer, EK), in_tpm=[lower_ca, ca])


@pytest.mark.parametrize("usage", [ENDORSEMENT_USAGE, "2.23.133.8.12", "2.5.29.37.0"])
def test_intermediate_from_the_tpm_may_have_a_tcg_or_unrestricted_usage(usage: str) -> None:
    ca = CertifiedKey("ca", ROOT, [*CA, extended_usage(usage)])
    assert verify(CertifiedKey("tpm", ca, EK), in_tpm=[ca]) == "CN=root"


def test_configured_ca_is_trusted_regardless_of_its_usage() -> None:
    ca = CertifiedKey("ca", ROOT, [*CA, SERVER_USAGE])
    assert verify(CertifiedKey("tpm", ca, EK), [ROOT, ca], in_tpm=[ca]) == "CN=root"


@pytest.mark.parametrize("is_configured", [True, False])
def test_name_constraints_apply_to_the_subject_and_alternative_names(is_configured: bool) -> None:
    allowed, other = (sequence(encode(0xA4, common_name(name))) for name in ("tpm", "other"))
    constraints = extension("2.5.29.30", sequence(encode(0xA0, allowed)), critical=b"")
    ca = CertifiedKey("ca", ROOT, [*CA, constraints])

    def verify_names(subject: str, alternative_names: bytes) -> str:
        leaf = CertifiedKey(subject, ca, [*EK, extension("2.5.29.17", alternative_names)])
        return verify(leaf, [ROOT, ca] if is_configured else [ROOT], in_tpm=[ca])

    assert verify_names("tpm", allowed) == "CN=root"
    for names in (("other", allowed), ("tpm", other)):
        with pytest.raises(CertificateError, match="of CA 'CN=ca' do not allow 'CN=other'"):
            verify_names(*names)
    with pytest.raises(CertificateError, match="alternative names are malformed"):
        verify_names("tpm", NULL)


def test_malformed_alternative_names_are_ignored_without_name_constraints() -> None:
    assert verify(CertifiedKey("tpm", FACTORY, [*EK, extension("2.5.29.17", NULL)])) == "CN=root"


def test_configured_ca_expires() -> None:
    with pytest.raises(CertificateError, match="CA 'CN=root' expired"):
        verify(TPM, [FACTORY, CertifiedKey("root", key=ROOT.key, years=(2010, 2020))])


def test_intermediates_are_limited_and_garbage_is_ignored() -> None:
    assert len(parse_intermediates(ROOT.der * 20)) == MAX_INTERMEDIATES
    assert [ca.der for ca in parse_intermediates(ROOT.der + FACTORY.der[:-1])] == [ROOT.der]


def test_every_change_to_the_signed_bytes_is_rejected_with_a_printable_reason() -> None:
    cas, start = ManufacturerCas(ROOT.pem + FACTORY.pem), TPM.der.index(TPM.signed_data)
    for index in range(start, start + len(TPM.signed_data)):
        for mask in (0x01, 0x60, 0x80):
            der = bytearray(TPM.der)
            der[index] ^= mask
            with pytest.raises(CertificateError) as rejection:
                cas.verify(parse_endorsement_certificate(bytes(der), TPM.public_key), (), NOW)
            assert str(rejection.value).isprintable()


def test_manufacturer_bundle_must_contain_only_cas_with_their_roots() -> None:
    for pem, problem in (
        ("", "valid PEM certificates"),
        (ROOT.pem + FACTORY.pem.replace("MII", "AII", 1), r"malformed \(number 2 of 2\)"),
        (FACTORY.pem, "not a chain to its root CA: the issuer 'CN=root' is not among"),
        (FACTORY.pem + CertifiedKey("root").pem, "no valid signature from 'CN=root'"),
        (ROOT.pem + FACTORY.pem + TPM.pem, "not a CA certificate"),
        (ROOT.pem * (MAX_MANUFACTURER_CAS + 1), "split them"),
    ):
        with pytest.raises(ValueError, match=problem):
            ManufacturerCas(pem)
