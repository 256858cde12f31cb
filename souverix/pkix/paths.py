"""Builds and validates certification paths. A path is a certificate followed by its issuers, up to a trusted root.

Invariant: paths grow from the roots, so a key verifies signatures only after a trusted CA has certified it. A sender
therefore cannot make the verifier compute with an arbitrary key.

The rules are stricter than RFC 5280 section 6 in these ways:

- A root's own validity period and constraints apply (RFC 5937).
- A CA's extended key usage restricts all certificates under it.
- Self-issued CAs are subject to path length and name constraints.
- Certificate policies are not evaluated, so critical policy constraints and mappings are rejected.

Revocation is left to the caller.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID

from souverix.pkix.certificates import Certificate, CertificateError, Problem
from souverix.pkix.names import GeneralName, NameForm

#: Limits the product of a path's names and subtrees, which a hostile CA could raise to many millions.
MAX_NAME_COMPARISONS: Final = 16_384

_ANY_USAGE: Final = ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE.dotted_string

#: The extensions that may be critical. The last two only describe the subject, and restrict nothing.
_KNOWN_EXTENSIONS: Final = frozenset(
    oid.dotted_string
    for oid in (
        ExtensionOID.BASIC_CONSTRAINTS,
        ExtensionOID.KEY_USAGE,
        ExtensionOID.EXTENDED_KEY_USAGE,
        ExtensionOID.NAME_CONSTRAINTS,
        ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
        ExtensionOID.CERTIFICATE_POLICIES,
        ExtensionOID.SUBJECT_DIRECTORY_ATTRIBUTES,
    )
)


class Purpose(NamedTuple):
    """What a leaf's key will be used for. A certificate without usage extensions is valid for every purpose."""

    #: For messages, such as "code signing".
    name: str
    #: The leaf's key usage must include one of these.
    key_usages: frozenset[str]
    #: Whether an extended key usage, as a dotted object identifier, covers the purpose.
    is_covered_by: Callable[[str], bool]


def extend_paths[C: Certificate](
    trusted_paths: Iterable[tuple[C, ...]], candidates: Iterable[C]
) -> list[tuple[C, ...]]:
    """Returns the trusted paths, plus the shortest correctly signed path of each candidate that descends from them.

    One path per candidate keeps the search quadratic. If a CA was renewed with the same key, its subordinate CAs use
    the certificate that expires last.
    """
    paths = list(trusted_paths)
    remaining = sorted(candidates, key=lambda candidate: candidate.not_after, reverse=True)
    for path in paths:  # A breadth-first search: the loop also visits the paths that it appends.
        if path[0].can_issue:
            issued = [candidate for candidate in remaining if candidate.is_signed_by(path[0])]
            paths.extend((certificate, *path) for certificate in issued)
            remaining = [candidate for candidate in remaining if candidate not in issued]
    return paths


def build_paths[C: Certificate](
    target: C, intermediates: Sequence[C], trusted_paths: Sequence[tuple[C, ...]]
) -> list[tuple[C, ...]]:
    """Returns the correctly signed paths from `target` to a root, one for each direct issuer. Does not validate them.

    Args:
        target: A leaf or a CA.
        intermediates: Untrusted certificates in any order. The caller must limit their number.
        trusted_paths: `(root,)` for each root, or a result of `extend_paths`.

    Raises:
        CertificateError: If there is no path. The message describes the broken link.
    """
    if (target,) in trusted_paths:
        return [(target,)]
    issuer_paths = extend_paths(trusted_paths, intermediates)
    paths = [(target, *path) for path in issuer_paths if path[0].can_issue and target.is_signed_by(path[0])]
    if not paths:
        raise explain_missing_path(target, intermediates, issuer_paths)
    return paths


def explain_missing_path[C: Certificate](
    certificate: C, intermediates: Iterable[C], paths: Iterable[tuple[C, ...]]
) -> CertificateError:
    """Follows issuer names from a certificate that descends from none of `paths`, and describes the broken link."""
    verified = {path[0].subject: path[0] for path in paths}
    unvisited = {intermediate.subject: intermediate for intermediate in intermediates}
    while certificate.issuer not in verified and certificate.issuer in unvisited:
        certificate = unvisited.pop(certificate.issuer)
    issuer_name = repr(certificate.issuer.text)
    if certificate.issuer not in verified:
        message = f"the issuer {issuer_name} is not among the trusted CA certificates"
        return CertificateError(message, Problem.UNKNOWN_ISSUER)
    if not verified[certificate.issuer].can_issue:
        return _build_not_a_ca_error(verified[certificate.issuer])
    message = f"{_describe(certificate)} has no valid signature from {issuer_name}"
    return CertificateError(message, Problem.BAD_SIGNATURE)


def select_valid_path[C: Certificate](
    paths: Sequence[tuple[C, ...]], purpose: Purpose, now: datetime, vetted_cas: Container[C] = ()
) -> tuple[C, ...]:
    """Returns the first result of `build_paths` that passes `validate_path`, or raises the first path's error."""
    errors = []
    for path in paths:
        try:
            validate_path(path, purpose, now, vetted_cas)
        except CertificateError as error:
            errors.append(error)
        else:
            return path
    raise errors[0]


def validate_path[C: Certificate](
    path: Sequence[C], purpose: Purpose, now: datetime, vetted_cas: Container[C] = ()
) -> None:
    """Checks everything but the signatures of a path from a leaf to a root. Raises `CertificateError`.

    Args:
        path: A correctly signed path.
        purpose: The use that every certificate must allow.
        now: The time at which every certificate must be valid.
        vetted_cas: CAs that an administrator has approved for this purpose, regardless of their signature algorithm,
            extended key usage and unknown extensions. Their validity periods and constraints still apply.
    """
    leaf = path[0]
    check_validity(leaf, now)
    _check_fitness(leaf, purpose, is_root=len(path) == 1)
    if leaf.key_usages is not None and not leaf.key_usages & purpose.key_usages:
        message = f"the key usage of {_describe(leaf)} does not allow {purpose.name}"
        raise CertificateError(message, Problem.WRONG_PURPOSE)
    _check_issuers(path[1:], purpose, now, vetted_cas)
    _check_name_constraints(path)


def validate_ca_path(cas: Sequence[Certificate], purpose: Purpose, now: datetime) -> None:
    """Like `validate_path`, for a path that starts at a CA that is going to issue leaves."""
    _check_issuers(cas, purpose, now, vetted_cas=())
    _check_name_constraints(cas)


def check_validity(certificate: Certificate, now: datetime) -> None:
    """Raises `CertificateError` unless the timezone-aware time `now` is within the validity period."""
    if now < certificate.not_before:
        raise CertificateError(
            f"{_describe(certificate)} is not valid until {certificate.not_before:%Y-%m-%dT%H:%M:%SZ}",
            Problem.NOT_YET_VALID,
        )
    if now > certificate.not_after:
        raise CertificateError(
            f"{_describe(certificate)} expired at {certificate.not_after:%Y-%m-%dT%H:%M:%SZ}", Problem.EXPIRED
        )


def _check_issuers[C: Certificate](cas: Sequence[C], purpose: Purpose, now: datetime, vetted_cas: Container[C]) -> None:
    for subordinate_count, ca in enumerate(cas):
        if not ca.can_issue:
            raise _build_not_a_ca_error(ca)
        check_validity(ca, now)
        if ca.max_path_length is not None and subordinate_count > ca.max_path_length:
            raise CertificateError(
                f"the chain exceeds the path length limit of {_describe(ca)}, which allows "
                f"{ca.max_path_length} subordinate CAs",
                Problem.CONSTRAINT_VIOLATED,
            )
        if ca not in vetted_cas:
            _check_fitness(ca, purpose, is_root=ca is cas[-1])


def _check_fitness(certificate: Certificate, purpose: Purpose, *, is_root: bool) -> None:
    """Checks the signature algorithm, the extended key usage and the critical extensions."""
    name, usages = _describe(certificate), certificate.extended_key_usages
    # A root is trusted because it is configured, so its own signature is irrelevant.
    if certificate.is_signed_with_sha1 and not is_root:
        raise CertificateError(f"{name} is signed with SHA-1", Problem.BAD_SIGNATURE)
    if not (usages is None or _ANY_USAGE in usages or any(map(purpose.is_covered_by, usages))):
        message = f"{name} is restricted to other purposes than {purpose.name} by its extended key usage"
        raise CertificateError(message, Problem.WRONG_PURPOSE)
    if unknown := certificate.critical_extensions - _KNOWN_EXTENSIONS:
        raise CertificateError(f"{name} has the unsupported critical extension {min(unknown):.64}")


def _check_name_constraints(path: Sequence[Certificate]) -> None:
    """Checks the names of each certificate against the constraints of all CAs between it and the root."""
    comparison_count = 0
    for position, certificate in enumerate(path):
        constrained = [(ca, ca.name_constraints) for ca in path[position + 1 :] if ca.name_constraints]
        if not constrained:
            return
        names = _list_names(certificate)
        for ca, constraints in constrained:
            comparison_count += len(names) * len(constraints.permitted + constraints.excluded)
            if comparison_count > MAX_NAME_COMPARISONS:
                raise CertificateError("the chain has too many names and name constraints")
            for name in names:
                if not constraints.allows(name):
                    raise CertificateError(
                        f"the name constraints of {_describe(ca)} do not allow {str(name.value)[:200]!r}",
                        Problem.CONSTRAINT_VIOLATED,
                    )


def _list_names(certificate: Certificate) -> list[GeneralName]:
    subject, names = certificate.subject, list(certificate.read_alternative_names())
    if subject.normalized:
        names.append(GeneralName(NameForm.DIRECTORY, subject))
    return names + [GeneralName(NameForm.EMAIL, address) for address in subject.email_addresses]


def _build_not_a_ca_error(issuer: Certificate) -> CertificateError:
    message = f"the issuer {issuer.subject.text!r} is not allowed to sign certificates"
    return CertificateError(message, Problem.ISSUER_NOT_CA)


def _describe(certificate: Certificate) -> str:
    return f"CA {certificate.subject.text!r}" if certificate.is_ca else "the certificate"
