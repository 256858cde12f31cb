"""Reads the root domain's initial CA from `trust.certificate_authority`, and verifies a CA's position in the tree."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from controller.config.differences import ConfigMismatch
from controller.config.sections import ConfigError, ControllerConfig
from controller.fleet.trust import CACHE_SIZE, MAX_AUTHORITIES, trust_of
from controller.scheduling.steady_clock import utc_now
from federation.state.state import State
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import (
    MAX_CHAIN,
    MAX_PEM_BYTES,
    has_tls_key,
    identity_of,
    issuers_above,
    key_hash_of,
    parse_der,
    parse_pem,
    path_of,
    to_der,
    verify_authorities,
)
from souverix.trust.errors import CertificateRefused, Reason, TrustError
from souverix.trust.files import ReloadedCredentials, stamp_of


class AuthorityFile(NamedTuple):
    """A file, and the domain whose authorities it holds."""

    domain: str
    path: Path


class TreePosition(NamedTuple):
    """The required position of an authority in the tree.

    `path` holds the domains from the root to its own. `roots` and `known` are the certificates that its chain may use.
    """

    path: tuple[str, ...]
    roots: tuple[x509.Certificate, ...]
    known: list[x509.Certificate]


def _configured_file(config: ControllerConfig) -> AuthorityFile | None:
    path = config.trust.certificate_authority
    return AuthorityFile(config.controller.domain, Path(path)) if path else None


def unpublished_file(config: ControllerConfig, state: State) -> AuthorityFile | None:
    """Returns the configured CA file while the log has no CA. After that, the file need not exist."""
    return None if trust_of(state, config.controller.domain) else _configured_file(config)


def authority_differences(config: ControllerConfig, state: State) -> Iterator[ConfigMismatch]:
    """Yields a difference if the configured file holds a CA that the log has never had."""
    file, trust = _configured_file(config), trust_of(state, config.controller.domain)
    if file and trust and any(map(trust.never_had, _keys_in(file, stamp_of(file.path)))):
        yield ConfigMismatch(
            "trust.certificate_authority",
            f"{file.path} has an authority of {file.domain} that the log does not have; the log counts: remove "
            "the setting, and replace authorities with `souverixctl pki rotation`",
            f"souverixctl get rotation {file.domain}",
        )


@functools.lru_cache(maxsize=CACHE_SIZE)
def _keys_in(file: AuthorityFile, _stamp: object) -> frozenset[bytes]:
    """Returns the hashes of the keys in a file; none if it cannot be used, because it need not exist any more."""
    try:
        certificates = map(parse_der, read_authorities(file, None))
    except ConfigError:
        return frozenset()
    return frozenset(map(key_hash_of, filter(has_tls_key, certificates)))


def read_authorities(
    file: AuthorityFile, credentials: ReloadedCredentials | None
) -> tuple[bytes, ...]:
    """Returns a file's certificates in DER, verified against `credentials`, if any. Raises `ConfigError`."""
    try:
        in_file = parse_pem(read_bounded(file.path, MAX_PEM_BYTES), MAX_AUTHORITIES * MAX_CHAIN)
        authorities = [c for c in in_file if identity_of(c).domain == file.domain]
        if credentials is not None:
            own = credentials.current
            position = TreePosition(own.path, own.roots, [*own.roots, *own.authorities, *in_file])
            for certificate in authorities:
                check_position(certificate, position)
    except TrustError as error:
        raise ConfigError(f"certificate_authority {file.path} of {file.domain}: {error}") from error
    if not 0 < len(authorities) <= MAX_AUTHORITIES:
        raise ConfigError(
            f"certificate_authority {file.path} holds {len(authorities)} certificates of the authority of "
            f"{file.domain}; 1 to {MAX_AUTHORITIES} are expected"
        )
    return tuple(to_der(certificate) for certificate in authorities)


def check_position(certificate: x509.Certificate, position: TreePosition) -> None:
    """Raises `CertificateRefused` unless the authority's chain leads to a root along the required path."""
    chain = [certificate, *issuers_above(certificate, position.known)]
    verify_authorities(chain, position.roots, utc_now())
    if path_of(chain) != position.path:
        raise CertificateRefused(
            Reason.OUT_OF_SCOPE,
            f"the authority is that of {' > '.join(path_of(chain))}, and {' > '.join(position.path)} is expected",
        )
