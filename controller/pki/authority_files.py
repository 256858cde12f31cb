"""Reads the certificate authorities (trust anchors) of domains from the files that the configuration names.

These are the authorities of the children's domains and, at the root, that of the root's own domain. A file only begins
the fact in the log.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from controller.auth.client_identity import published_authorities
from controller.config.differences import Difference
from controller.config.sections import ConfigError, ControllerConfig
from controller.fleet.trust import CACHE_SIZE, MAX_AUTHORITIES, MAX_WITHDRAWN, trust_of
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


def authority_files(config: ControllerConfig) -> Iterator[AuthorityFile]:
    """Yields the files that a configuration names. The own domain's file is first, because the others depend on it."""
    if config.trust.certificate_authority:
        yield AuthorityFile(config.controller.domain, Path(config.trust.certificate_authority))
    for child in config.children:
        if child.certificate_authority:
            yield AuthorityFile(child.domain, Path(child.certificate_authority))


def unpublished_files(config: ControllerConfig, state: State) -> Iterator[AuthorityFile]:
    """Yields the files of the domains of which the log has no authority. All others need not exist any more."""
    return (file for file in authority_files(config) if trust_of(state, file.domain) is None)


def authority_differences(config: ControllerConfig, state: State) -> Iterator[Difference]:
    """Yields the files with an authority that the log has never had. One that was replaced since is no news."""
    for file in authority_files(config):
        trust = trust_of(state, file.domain)
        if trust is None or len(trust.withdrawn) >= MAX_WITHDRAWN:
            continue
        known = {*map(key_hash_of, trust.certificates), *trust.withdrawn}
        if not _keys_in(file, stamp_of(file.path)) <= known:
            is_own = file.domain == config.controller.domain
            yield Difference(
                f"{'trust' if is_own else f'children[{file.domain}]'}.certificate_authority",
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


def position_of(
    domain: str, own_domain: str, reloaded: ReloadedCredentials, state: State
) -> TreePosition:
    """Returns the required position of a domain's authority, for the controller of the domain `own_domain`."""
    credentials = reloaded.current
    known = [*credentials.roots, *credentials.authorities]
    for ancestor in state.authority.path_of(own_domain) or ():
        known += published_authorities(state, ancestor)
    path = credentials.path if domain == own_domain else (*credentials.path, domain)
    return TreePosition(path, credentials.roots, known)


def read_authorities(file: AuthorityFile, position: TreePosition | None) -> tuple[bytes, ...]:
    """Returns a file's certificates in DER, verified against `position` unless it is None. Raises `ConfigError`."""
    try:
        in_file = parse_pem(read_bounded(file.path, MAX_PEM_BYTES), MAX_AUTHORITIES * MAX_CHAIN)
        authorities = [c for c in in_file if identity_of(c).domain == file.domain]
        for certificate in authorities:
            if position is not None:
                check_position(certificate, position, in_file)
    except TrustError as error:
        raise ConfigError(f"certificate_authority {file.path} of {file.domain}: {error}") from error
    if not 0 < len(authorities) <= MAX_AUTHORITIES:
        raise ConfigError(
            f"certificate_authority {file.path} holds {len(authorities)} certificates of the authority of "
            f"{file.domain}; 1 to {MAX_AUTHORITIES} are expected"
        )
    return tuple(to_der(certificate) for certificate in authorities)


def check_position(
    certificate: x509.Certificate, position: TreePosition, in_file: Iterable[x509.Certificate] = ()
) -> None:
    """Raises `CertificateRefused` unless the authority's chain leads to a root along the required path."""
    chain = [certificate, *issuers_above(certificate, [*position.known, *in_file])]
    verify_authorities(chain, position.roots, utc_now())
    if path_of(chain) != position.path:
        raise CertificateRefused(
            Reason.OUT_OF_REACH,
            f"the authority is that of {' > '.join(path_of(chain))}, and {' > '.join(position.path)} is expected",
        )
