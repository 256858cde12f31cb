"""Loads certificates and keys at replica startup. Raises `ConfigError` if they are unusable."""

from contextlib import suppress
from dataclasses import astuple, replace
from datetime import datetime
from pathlib import Path

from controller.auth.oidc import OidcAuthenticator
from controller.auth.provider_keys import FetchedKeys
from controller.config.referenced_files import KEY_DIRECTORY
from controller.config.sections import ConfigError, ControllerConfig
from controller.pki.key_store import KeyStore
from controller.pki.signing_keys import SigningKeys
from controller.scheduling.steady_clock import utc_now
from souverix.trust.errors import CertificateRejected, FilesUnusable, KeyUnreadable
from souverix.trust.files import Credentials, Reloaded, ReloadedCredentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import EncryptionKey, read_encryption_key
from souverix.trust.lineage import get_lineage
from souverix.trust.tokens import ReloadedTokenKeys


class _OwnCredentials(ReloadedCredentials):
    """This controller's TLS credentials, from either the key store or the configured files."""

    def __init__(self, stored_files: TrustFiles, configured_files: TrustFiles) -> None:
        self._stored_files = stored_files
        self._configured_files = configured_files
        Reloaded.__init__(self, self._read_newer, *astuple(stored_files), *astuple(configured_files))

    def _read_newer(self) -> Credentials:
        """Reads the certificate in the key store, unless an operator has since issued a newer configured
        certificate.
        """
        roots = self._stored_files.roots if self._stored_files.roots.exists() else self._configured_files.roots
        stored_files, configured_files = (
            replace(self._stored_files, roots=roots),
            replace(self._configured_files, roots=roots),
        )
        if not stored_files.certificate.exists():
            self.files, credentials = configured_files, configured_files.read()
            return credentials
        try:
            configured_credentials = configured_files.read()
        except FilesUnusable:
            self.files, credentials = stored_files, stored_files.read()
            return credentials
        with suppress(FilesUnusable):
            credentials = stored_files.read()
            if not _validity_start(credentials) < _validity_start(configured_credentials) <= utc_now():
                self.files = stored_files
                return credentials
        self.files = configured_files
        return configured_credentials


def _validity_start(credentials: Credentials) -> datetime:
    return get_lineage(credentials.leaf).lifetime_start


def read_credentials(config: ControllerConfig) -> ReloadedCredentials | None:
    """Returns this controller's TLS credentials, or None without TLS.

    Raises `ConfigError` if they are unusable or belong to another controller.
    """
    if config.tls is None:
        return None
    try:
        stored_files = TrustFiles.in_directory(config.controller.data_dir / KEY_DIRECTORY)
        credentials = _OwnCredentials(stored_files, config.tls.files or stored_files)
        identity = credentials.current.identity
    except (FilesUnusable, CertificateRejected) as error:
        raise ConfigError(f"tls: {error}") from error
    controller = config.controller
    if (identity.kind, identity.name, identity.domain) != (Kind.CONTROLLER, controller.id, controller.domain):
        raise ConfigError(
            f"tls: the certificate was issued to {identity}, but this is controller {controller.id} "
            f"of domain {controller.domain}"
        )
    return credentials


def load_oidc_authenticator(config: ControllerConfig) -> OidcAuthenticator | None:
    """Creates the OIDC authenticator, or returns None if OIDC is not configured. Raises `ConfigError`."""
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
        raise ConfigError(f"failed to load access.oidc.ca {oidc.ca}: {error}") from error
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
        raise ConfigError(f"failed to read trust.signing_key {path}: {error.strerror}") from error
    except KeyUnreadable as error:
        raise ConfigError(f"trust.signing_key: {error}") from error


def load_bundle_key(path: str) -> EncryptionKey | None:
    """Returns the bundle decryption key, or None if none is configured. Raises `ConfigError`."""
    if not path:
        return None
    try:
        return read_encryption_key(Path(path).read_bytes())
    except OSError as error:
        raise ConfigError(f"failed to read trust.bundle_key {path}: {error.strerror}") from error
    except KeyUnreadable as error:
        raise ConfigError(f"trust.bundle_key {path}: {error}") from error
