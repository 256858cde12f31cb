"""Loads certificates and keys at the start of a replica. Raises `ConfigError` if they cannot be used."""

from __future__ import annotations

from pathlib import Path

from controller.auth.oidc import OidcAuthenticator
from controller.config.sections import ConfigError, ControllerConfig
from controller.pki.signing_keys import SigningKeys
from souverix.trust.errors import CertificateRefused, FilesUnusable, KeyUnreadable
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.trust.keys import EncryptionKey, read_encryption_key
from souverix.trust.tokens import ReloadedTokenKeys


def read_credentials(config: ControllerConfig) -> ReloadedCredentials | None:
    """Returns this controller's certificates, or None without TLS.

    Raises `ConfigError` if they are unusable, or name another controller.
    """
    if config.tls is None:
        return None
    try:
        credentials = ReloadedCredentials(config.tls.files)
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
    try:
        keys = ReloadedTokenKeys(oidc.jwks)
    except FilesUnusable as error:
        raise ConfigError(f"access.oidc.jwks: {error}") from error
    return OidcAuthenticator(keys, oidc.rules, config.controller.domain)


def load_signer(path: Path) -> SigningKeys:
    """Returns the signing keys of this controller. Raises `ConfigError`."""
    try:
        return SigningKeys.load(path)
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
