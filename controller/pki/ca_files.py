"""Reads the root domain's initial CA from `trust.certificate_authority`, and verifies a CA's position in the tree."""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from controller.config.mismatches import ConfigMismatch
from controller.config.sections import ConfigError, ControllerConfig
from controller.fleet.trust import CACHE_SIZE, MAX_CAS, read_domain_trust
from controller.scheduling.steady_clock import utc_now
from federation.state.state import FederationState
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import (
    MAX_CHAIN_LENGTH,
    MAX_PEM_BYTES,
    ca_domain_path,
    certificate_identity,
    compute_certificate_key_hash,
    has_tls_key,
    iter_issuers,
    parse_der,
    parse_pem,
    to_der,
    verify_ca_chain,
)
from souverix.trust.errors import CertificateRejected, Reason, TrustError
from souverix.trust.files import ReloadedCredentials, read_file_version


class CaFile(NamedTuple):
    """A file that contains a domain's CA certificates."""

    domain: str
    path: Path


class TreePosition(NamedTuple):
    """The position in the domain tree that a CA must have.

    `path` lists the domains from the root to the CA's domain. The CA's chain may use the certificates in `roots` and
    `known`.
    """

    path: tuple[str, ...]
    roots: tuple[x509.Certificate, ...]
    known: list[x509.Certificate]


def _configured_file(config: ControllerConfig) -> CaFile | None:
    path = config.trust.certificate_authority
    return CaFile(config.controller.domain, Path(path)) if path else None


def unpublished_file(config: ControllerConfig, state: FederationState) -> CaFile | None:
    """Returns the configured CA file, or None if the event log already contains the domain's CA."""
    return None if read_domain_trust(state, config.controller.domain) else _configured_file(config)


def find_ca_mismatches(config: ControllerConfig, state: FederationState) -> Iterator[ConfigMismatch]:
    """Yields a mismatch if the configured file contains a CA that was never recorded in the event log."""
    file, trust = _configured_file(config), read_domain_trust(state, config.controller.domain)
    if file and trust and any(map(trust.is_foreign_key, _read_key_hashes(file, read_file_version(file.path)))):
        yield ConfigMismatch(
            "trust.certificate_authority",
            f"{file.path} contains a CA for {file.domain} that is not in the event log; the event log "
            "takes precedence; remove the setting and use `souverixctl pki rotation` to replace "
            "the CA",
            f"souverixctl get rotation {file.domain}",
        )


@functools.lru_cache(maxsize=CACHE_SIZE)
def _read_key_hashes(file: CaFile, _file_version: object) -> frozenset[bytes]:
    """Returns the key hashes of the CAs in a file, or an empty set if the file is missing or invalid."""
    try:
        certificates = map(parse_der, read_ca_file(file, None))
    except ConfigError:
        return frozenset()
    return frozenset(map(compute_certificate_key_hash, filter(has_tls_key, certificates)))


def read_ca_file(file: CaFile, credentials: ReloadedCredentials | None) -> tuple[bytes, ...]:
    """Returns a file's certificates in DER, verified against `credentials`, if any. Raises `ConfigError`."""
    try:
        certificates = parse_pem(read_bounded(file.path, MAX_PEM_BYTES), MAX_CAS * MAX_CHAIN_LENGTH)
        domain_cas = [ca for ca in certificates if certificate_identity(ca).domain == file.domain]
        if credentials is not None:
            current = credentials.current
            position = TreePosition(current.path, current.roots, [*current.roots, *current.ca_chain, *certificates])
            for certificate in domain_cas:
                check_position(certificate, position)
    except TrustError as error:
        raise ConfigError(
            f"invalid certificate_authority file {file.path} for domain {file.domain}: {error}"
        ) from error
    if not 0 < len(domain_cas) <= MAX_CAS:
        raise ConfigError(
            f"certificate_authority file {file.path} contains {len(domain_cas)} CA certificates for "
            f"domain {file.domain}; expected 1 to {MAX_CAS}"
        )
    return tuple(to_der(certificate) for certificate in domain_cas)


def check_position(certificate: x509.Certificate, position: TreePosition) -> None:
    """Raises `CertificateRejected` unless the CA chains to a root through the required domains."""
    chain = [certificate, *iter_issuers(certificate, position.known)]
    verify_ca_chain(chain, position.roots, utc_now())
    if ca_domain_path(chain) != position.path:
        raise CertificateRejected(
            Reason.OUT_OF_SCOPE,
            f"the CA belongs to {' > '.join(ca_domain_path(chain))}; expected {' > '.join(position.path)}",
        )
