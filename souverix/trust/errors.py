"""Errors for certificates, keys, tokens and secrets."""

import enum


class Reason(enum.StrEnum):
    """The reason that a certificate was rejected. The values are API error reasons, and must remain stable."""

    MALFORMED = "CERTIFICATE_MALFORMED"
    TOO_LARGE = "CERTIFICATE_TOO_LARGE"
    NO_IDENTITY = "CERTIFICATE_IDENTITY_MISSING"
    EXPIRED = "CERTIFICATE_EXPIRED"
    NOT_YET_VALID = "CERTIFICATE_NOT_YET_VALID"
    UNKNOWN_ISSUER = "CERTIFICATE_ISSUER_UNKNOWN"
    WITHDRAWN = "CERTIFICATE_AUTHORITY_WITHDRAWN"
    ISSUER_NOT_CA = "CERTIFICATE_ISSUER_NOT_CA"
    NOT_A_LEAF = "CERTIFICATE_NOT_LEAF"
    OUT_OF_SCOPE = "CERTIFICATE_OUT_OF_SCOPE"
    KEY_UNSUPPORTED = "CERTIFICATE_KEY_UNSUPPORTED"
    REVOKED = "CERTIFICATE_REVOKED"
    DOMAIN_RETIRED = "DOMAIN_RETIRED"


class TokenReason(enum.StrEnum):
    """The reason that a user token was rejected. The values are API error reasons."""

    MALFORMED = "TOKEN_MALFORMED"
    TOO_LARGE = "TOKEN_TOO_LARGE"
    ALGORITHM = "TOKEN_ALGORITHM_UNSUPPORTED"
    UNKNOWN_KEY = "TOKEN_KEY_UNKNOWN"
    SIGNATURE = "TOKEN_SIGNATURE_INVALID"
    ISSUER = "TOKEN_ISSUER_UNKNOWN"
    AUDIENCE = "TOKEN_AUDIENCE_MISMATCH"
    CLAIM_MISSING = "TOKEN_CLAIM_MISSING"
    IDENTITY_MISSING = "TOKEN_IDENTITY_MISSING"
    TOO_MANY_GROUPS = "TOKEN_TOO_MANY_GROUPS"
    EXPIRED = "TOKEN_EXPIRED"
    NOT_YET_VALID = "TOKEN_NOT_YET_VALID"
    LIFETIME_TOO_LONG = "TOKEN_LIFETIME_TOO_LONG"


class TrustError(Exception):
    """The base class for this package's errors."""


class NameInvalid(TrustError):
    """An identity, or one of its parts, is malformed."""


class KeyUnreadable(TrustError):
    """A private key is malformed, has the wrong type, or requires a different passphrase."""


class KeyUnavailable(TrustError):
    """A key in a PKCS#11 token is currently unusable. The message never contains the PIN."""


class CertificateRejected(TrustError):
    """A certificate, certificate request or chain was rejected. `reason` is machine-readable."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class TokenRejected(TrustError):
    """A user token was rejected. `reason` is machine-readable."""

    def __init__(self, reason: TokenReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class FilesUnusable(TrustError):
    """Key or certificate files are missing, inconsistent, or accessible to other users."""


class FileUnwritable(FilesUnusable):
    """A file cannot be written, for example because its disk is full or read-only."""


class SecretUnreadable(TrustError):
    """A secret configuration value cannot be decrypted on this node."""


class SecretNotDelivered(SecretUnreadable):
    """A domain secret has not been delivered for the node's current key. The controller can resend it."""
