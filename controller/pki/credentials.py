"""Loads certificates and keys at the start of a replica. Raises `ConfigError` if they cannot be used."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import astuple, replace
from datetime import datetime
from pathlib import Path

from controller.auth.oidc import OidcAuthenticator
from controller.auth.provider_keys import FetchedKeys
from controller.config.named_files import KEY_DIRECTORY
from controller.config.sections import ConfigError, ControllerConfig
from controller.pki.key_store import KeyStore
from controller.pki.signing_keys import SigningKeys
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import CertificateRefused, FilesUnusable, KeyUnreadable
from souverix.trust.files import Credentials, Reloaded, ReloadedCredentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import EncryptionKey, read_encryption_key
from souverix.trust.lineage import lineage_of
from souverix.trust.tokens import ReloadedTokenKeys


class _OwnCredentials(ReloadedCredentials):
    """This controller's credentials: those in its key store, or those that its settings name."""

    def __init__(self, stored: TrustFiles, named: TrustFiles) -> None:
        self._stored = stored
        self._named = named
        Reloaded.__init__(self, self._read_newer, *astuple(stored), *astuple(named))

    def _read_newer(self) -> Credentials:
        """Reads the stored certificate, unless an operator has issued the named one later."""
        roots = self._stored.roots if self._stored.roots.exists() else self._named.roots
        stored, named = replace(self._stored, roots=roots), replace(self._named, roots=roots)
        if not stored.certificate.exists():
            self.files, found = named, named.read()
            return found
        try:
            by_operator = named.read()
        except FilesUnusable:
            self.files, found = stored, stored.read()
            return found
        with suppress(FilesUnusable):
            found = stored.read()
            if not _began(found) < _began(by_operator) <= utc_now():
                self.files = stored
                return found
        self.files = named
        return by_operator


def _began(credentials: Credentials) -> datetime:
    return lineage_of(credentials.leaf).life_began


def read_credentials(config: ControllerConfig) -> ReloadedCredentials | None:
    """Returns this controller's certificates, or None without TLS.

    Raises `ConfigError` if they are unusable, or name another controller.
    """
    if config.tls is None:
        return None
    try:
        stored = TrustFiles.in_directory(config.controller.data_dir / KEY_DIRECTORY)
        credentials = _OwnCredentials(stored, config.tls.files or stored)
        identity = credentials.current.identity
    except (FilesUnusable, CertificateRefused) as error:
        raise ConfigError(f"tls: {error}") from error
    controller = config.controller
    if (identity.kind, identity.name, identity.domain) != (
        Kind.CONTROLLER,
        controller.id,
        controller.domain,
    ):
        raise ConfigError(
            f"tls: the certificate is of {identity}, and this is "
            f"controller {controller.id} of domain {controller.domain}"
        )
    return credentials


def read_oidc(config: ControllerConfig) -> OidcAuthenticator | None:
    """Returns the authentication by OIDC tokens, or None if tokens are not accepted. Raises `ConfigError`."""
    oidc = config.access.oidc
    if oidc is None:
        return None
    keys: ReloadedTokenKeys | FetchedKeys
    try:
        if oidc.jwks is not None:
            keys = ReloadedTokenKeys(oidc.jwks)
        else:
            keys = FetchedKeys(oidc.issuer, oidc.ca, config.controller.data_dir)
    except OSError as error:
        raise ConfigError(f"access.oidc.ca {oidc.ca} cannot be used: {error}") from error
    except FilesUnusable as error:
        raise ConfigError(f"access.oidc.jwks: {error}") from error
    return OidcAuthenticator(keys, oidc.rules, config.controller.domain)


def load_signer(config: ControllerConfig) -> SigningKeys:
    """Returns the signing keys of this controller. Raises `ConfigError`."""
    path = config.trust.signing_key
    try:
        return SigningKeys(KeyStore(config.controller.data_dir), path)
    except FilesUnusable as error:
        raise ConfigError(f"controller.data_dir: {error}") from error
    except OSError as error:
        raise ConfigError(f"trust.signing_key {path} cannot be read: {error.strerror}") from error
    except KeyUnreadable as error:
        raise ConfigError(f"trust.signing_key {error}") from error


def load_bundle_key(path: str) -> EncryptionKey | None:
    """Returns the key to which bundles are encrypted, or None if none is configured. Raises `ConfigError`."""
    if not path:
        return None
    try:
        return read_encryption_key(Path(path).read_bytes())
    except OSError as error:
        raise ConfigError(f"trust.bundle_key {path} cannot be read: {error.strerror}") from error
    except KeyUnreadable as error:
        raise ConfigError(f"trust.bundle_key {path}: {error}") from error
