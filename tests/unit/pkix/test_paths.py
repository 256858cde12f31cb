"""Path validation, through the release signer's verifier and in comparison with the verifier of `cryptography`."""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address, ip_network
from random import Random
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509 import DNSName, IPAddress, RFC822Name, verification
from cryptography.x509 import UniformResourceIdentifier as Uri
from cryptography.x509.oid import ExtendedKeyUsageOID

from controller.fleet.supply.certificates import BadChain, verify_chain
from souverix.trust.certificates import to_der

NOW = datetime(2030, 1, 1, tzinfo=UTC)
CA = x509.BasicConstraints(True, None)
CODE_SIGNING = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING])
TLS_SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.999.1"), b"\5\0")
SIGNS_DATA = x509.KeyUsage(True, False, False, False, False, False, False, False, False)
SIGNS_CERTIFICATES = x509.KeyUsage(False, False, False, False, False, True, False, False, False)


class Subject:
    """A key and its certificate, which is self-signed if there is no issuer. `days` are relative to `NOW`."""

    def __init__(
        self,
        name: str,
        issuer: Subject | None,
        critical: Sequence[Any] = (),
        noncritical: Sequence[Any] = (),
        *,
        days: tuple[int, int] = (-1, 1),
        key: Any = None,
    ) -> None:
        self.name: x509.Name = x509.Name.from_rfc4514_string(name)
        self.key: Any = key or ec.generate_private_key(ec.SECP256R1())
        issuer = issuer or self
        start, end = (NOW + timedelta(days=offset) for offset in days)
        builder = x509.CertificateBuilder(issuer.name, self.name, self.key.public_key(), 1, start, end)
        for extension in filter(None, (*critical, *noncritical)):
            builder = builder.add_extension(extension, critical=extension in critical)
        is_ecdsa = isinstance(issuer.key, ec.EllipticCurvePrivateKey)
        self.certificate = builder.sign(issuer.key, hashes.SHA256() if is_ecdsa else None)


ROOT = Subject("CN=root", None, [CA])


def find_rejection(*presented: Subject, root: Subject = ROOT) -> str:
    """Returns why a signer's chain is rejected, or an empty string if it is valid."""
    documents = [to_der(subject.certificate) for subject in presented]
    try:
        verify_chain(documents, root.certificate, int(NOW.timestamp() * 1000))
    except BadChain as error:
        return str(error)
    return ""


def directory(name: str) -> x509.DirectoryName:
    return x509.DirectoryName(x509.Name.from_rfc4514_string(name))


@pytest.mark.parametrize(
    ("ca_extension", "signer_extension", "reason"),
    [
        (None, TLS_SERVER, "the certificate is restricted to other purposes than code signing"),
        (TLS_SERVER, CODE_SIGNING, "CA 'CN=ca' is restricted to other purposes"),
        (None, UNKNOWN, "the certificate has the unsupported critical extension 2.999.1"),
        (UNKNOWN, None, "CA 'CN=ca' has the unsupported critical extension"),
        (x509.PolicyConstraints(0, None), None, "unsupported critical extension 2.5.29.36"),
        (None, SIGNS_CERTIFICATES, "does not allow code signing"),
        (x509.NameConstraints([directory("O=acme")], None), None, "do not allow 'CN=signer'"),
        (
            x509.NameConstraints(None, [DNSName("a")] * 200),
            x509.SubjectAlternativeName([DNSName("b")] * 200),
            "too many names and name constraints",
        ),
    ],
)
def test_unfit_signer_is_rejected(ca_extension: Any, signer_extension: Any, reason: str) -> None:
    ca = Subject("CN=ca", ROOT, [CA, ca_extension])
    assert reason in find_rejection(Subject("CN=signer", ca, [signer_extension]), ca)


def test_certificate_in_the_fulcio_profile_is_accepted() -> None:
    """Sigstore's CA issues an empty subject, a critical alternative name and private extensions."""
    ca = Subject("CN=ca", ROOT, [x509.BasicConstraints(True, 0)], [CODE_SIGNING])
    names = x509.SubjectAlternativeName([Uri("https://git.example/release.yml@refs/heads/main")])
    assert not find_rejection(Subject("", ca, [SIGNS_DATA, names], [CODE_SIGNING, UNKNOWN]), ca)


def test_ed25519_chain_is_accepted() -> None:
    ca = Subject("CN=ca", ROOT, [CA], key=ed25519.Ed25519PrivateKey.generate())
    assert not find_rejection(Subject("CN=signer", ca), ca)


def test_pinned_signer_certificate_must_also_allow_code_signing() -> None:
    signer, server = (Subject("CN=pinned", None, [usage]) for usage in (CODE_SIGNING, TLS_SERVER))
    assert not find_rejection(signer, root=signer)
    assert "other purposes" in find_rejection(server, root=server)


@pytest.mark.parametrize("days", [(-9, -1), (1, 9)])
def test_valid_certificate_of_a_renewed_ca_is_selected(days: tuple[int, int]) -> None:
    ca = Subject("CN=ca", ROOT, [CA])
    invalid_ca = Subject("CN=ca", ROOT, [CA], days=days, key=ca.key)
    assert not find_rejection(Subject("CN=signer", ca), invalid_ca, ca)


@pytest.mark.parametrize(
    ("name", "subtree", "relation"),
    [
        (DNSName("_nodes.A.example"), DNSName("a.EXAMPLE"), "inside"),
        (DNSName("a.example"), DNSName(""), "inside"),
        (DNSName("ba.example"), DNSName("a.example"), "outside"),
        (DNSName("a.example"), DNSName(".a.example"), "outside"),
        (DNSName("*.a.example"), DNSName("a.example"), "inside"),
        (DNSName("*.example"), DNSName("a.example"), "undecidable"),
        (DNSName("a.example."), DNSName("a.example"), "undecidable"),
        (RFC822Name("ci@a.example"), RFC822Name("ci@A.example"), "inside"),
        (RFC822Name("qa@a.example"), RFC822Name("ci@a.example"), "outside"),
        (RFC822Name("ci@b.a.example"), RFC822Name("a.example"), "outside"),
        (Uri("https://ci@b.a.example:8443/x"), Uri(".a.example"), "inside"),
        (Uri("https://a.example@b.example/a.example"), Uri("a.example"), "outside"),
        (Uri("https://10.0.0.1/"), Uri("a.example"), "undecidable"),
        (Uri("urn:a.example"), Uri("a.example"), "undecidable"),
        (IPAddress(ip_address("::1")), IPAddress(ip_network("0.0.0.0/0")), "outside"),
        (directory("CN=ci,O=ACME"), directory("O=acme"), "inside"),
        (directory("O=acme,C=ZZ"), directory("O=acme"), "outside"),
        (x509.RegisteredID(UNKNOWN.oid), x509.RegisteredID(UNKNOWN.oid), "undecidable"),
    ],
    ids=str,
)
def test_name_constraints(name: x509.GeneralName, subtree: x509.GeneralName, relation: str) -> None:
    def is_accepted(constraints: x509.NameConstraints) -> bool:
        ca = Subject("CN=ca", ROOT, [CA, constraints])
        return not find_rejection(Subject("", ca, [x509.SubjectAlternativeName([name])]), ca)

    assert is_accepted(x509.NameConstraints([subtree], None)) == (relation == "inside")
    assert is_accepted(x509.NameConstraints(None, [subtree])) == (relation == "outside")


def test_name_constraints_do_not_apply_to_the_ca_that_has_them() -> None:
    constraints = x509.NameConstraints([DNSName("a.example")], None)
    ca = Subject("CN=ca", ROOT, [CA, constraints, x509.SubjectAlternativeName([DNSName("b.example")])])
    assert not find_rejection(Subject("CN=signer", ca), ca)


def test_email_constraint_applies_to_an_address_in_the_subject() -> None:
    ca = Subject("CN=ca", ROOT, [CA, x509.NameConstraints([RFC822Name("a.example")], None)])
    attribute = x509.NameOID.EMAIL_ADDRESS.dotted_string
    assert not find_rejection(Subject(f"{attribute}=ci@a.example", ca), ca)
    assert "do not allow" in find_rejection(Subject(f"{attribute}=ci@b.example", ca), ca)


# The differential test uses only what `cryptography` supports: ECDSA, and constraints on DNS, email and IP names.

HOSTS = ("a.example", "B.a.example", "ba.example")
NAMES = (
    *map(DNSName, HOSTS),
    *(RFC822Name(f"ci@{host}") for host in HOSTS),
    *(IPAddress(ip_address(address)) for address in ("10.0.0.1", "10.1.0.1", "fd00::1")),
)
SUBTREES = (
    *map(DNSName, ("example", *HOSTS)),
    *map(RFC822Name, ("a.example", ".a.example", "ci@ba.example")),
    *(IPAddress(ip_network(network)) for network in ("10.0.0.0/8", "10.0.0.0/16", "fd00::/8")),
)
#: The oracle has no code signing profile, so it verifies a TLS client. Certificates allow both purposes or neither.
BOTH_PURPOSES = x509.ExtendedKeyUsage([*CODE_SIGNING, ExtendedKeyUsageOID.CLIENT_AUTH])


def generate_subject(random: Random, name: str, issuer: Subject | None, *, is_ca: bool) -> Subject:
    """Generates a certificate in which each property is occasionally wrong."""

    def usually(value: Any, *alternatives: Any) -> Any:
        return random.choice(alternatives) if random.random() < 0.04 else value

    critical, is_constrained = [usually(None, UNKNOWN)], is_ca and random.random() < 0.5
    if is_ca:
        basic = x509.BasicConstraints(True, random.choice([None, None, None, 0, 1, 2]))
        permitted, excluded = random.sample(SUBTREES, 3), random.sample(SUBTREES, 1)
        subtrees = random.choice([(permitted, None), (None, excluded), (permitted, excluded)])
        critical += [
            usually(basic, None, x509.BasicConstraints(False, None)),
            usually(SIGNS_CERTIFICATES, SIGNS_DATA),
            x509.NameConstraints(*subtrees) if is_constrained else None,
        ]
    noncritical = [
        usually(random.choice([None, BOTH_PURPOSES]) if is_ca else BOTH_PURPOSES, TLS_SERVER),
        # Unlike RFC 5280 and OpenSSL, the oracle applies an intermediate CA's constraints to the CA's own names.
        None if is_constrained else x509.SubjectAlternativeName(random.sample(NAMES, 2)),
        x509.AuthorityKeyIdentifier(b"unused", None, None),
    ]
    if issuer is not None and usually(False, True):
        issuer = Subject(random.choice([issuer.name.rfc4514_string(), "CN=stranger"]), None)
    days = usually(random.choice([(-1, 1), (0, 1), (-1, 0)]), (-2, -1), (1, 2))
    return Subject(name, issuer, critical, noncritical, days=days)


def find_oracle_rejection(leaf: Subject, *intermediates: Subject, root: Subject) -> str:
    policy = verification.PolicyBuilder().store(verification.Store([root.certificate])).time(NOW)
    try:
        policy.build_client_verifier().verify(leaf.certificate, [ca.certificate for ca in intermediates])
    except verification.VerificationError as error:
        return str(error)
    return ""


def test_random_chains_get_the_same_verdict_as_from_cryptography() -> None:
    expected_outcomes = (
        "accepted", "expired", "not valid until", "not among the trusted", "no valid signature",
        "not allowed to sign", "path length", "name constraints", "other purposes", "critical extension",
    )  # fmt: skip
    counts: Counter[str] = Counter()
    for seed in range(1500):
        random = Random(seed)
        cas = [generate_subject(random, "CN=root", None, is_ca=True)]
        for depth in range(random.randint(0, 3)):
            cas.append(generate_subject(random, f"CN=ca {depth}", cas[-1], is_ca=True))
        leaf = generate_subject(random, "CN=signer", cas[-1], is_ca=False)
        root, *intermediates = cas
        random.shuffle(intermediates)

        ours = find_rejection(leaf, *intermediates, root=root)
        theirs = find_oracle_rejection(leaf, *intermediates, root=root)

        assert bool(ours) == bool(theirs), f"seed {seed}: {ours!r} versus {theirs!r}"
        counts.update(outcome for outcome in expected_outcomes if outcome in (ours or "accepted"))
    assert all(counts[outcome] >= 20 for outcome in expected_outcomes), counts
