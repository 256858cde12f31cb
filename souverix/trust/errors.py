"""The errors of this package. They have a reason for programs and a text for people."""

from __future__ import annotations

import enum


class Reason(enum.StrEnum):
    """Why a certificate is not trusted. The values are part of the protocol: they are sent as reasons of errors."""

    MALFORMED = "CERTIFICATE_MALFORMED"
    TOO_LARGE = "CERTIFICATE_TOO_LARGE"
    NO_IDENTITY = "CERTIFICATE_IDENTITY_MISSING"
    EXPIRED = "CERTIFICATE_EXPIRED"
    NOT_YET_VALID = "CERTIFICATE_NOT_YET_VALID"
    UNKNOWN_ISSUER = "CERTIFICATE_ISSUER_UNKNOWN"
    WITHDRAWN = "CERTIFICATE_AUTHORITY_WITHDRAWN"
    NOT_AN_AUTHORITY = "CERTIFICATE_ISSUER_NOT_CA"
    NOT_A_LEAF = "CERTIFICATE_NOT_LEAF"
    OUT_OF_SCOPE = "CERTIFICATE_OUT_OF_SCOPE"
    KEY_UNSUPPORTED = "CERTIFICATE_KEY_UNSUPPORTED"
    REVOKED = "CERTIFICATE_REVOKED"
    DOMAIN_RETIRED = "DOMAIN_RETIRED"


class TokenReason(enum.StrEnum):
    """Why a person's token is not accepted. The values are sent as reasons of errors."""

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
    """Base class of all exceptions that this package raises on purpose."""


class NameInvalid(TrustError):
    """A text is not an identity, or a part of an identity is not a valid name."""


class KeyUnreadable(TrustError):
    """A private key cannot be read: it is not a key, has the wrong type, or needs another passphrase."""


class KeyUnavailable(TrustError):
    """A key in a PKCS#11 token cannot be used now. The text says why, and never has the PIN."""


class CertificateRefused(TrustError):
    """A certificate, a certificate request or a chain is not trusted. `reason` is for programs."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class TokenRefused(TrustError):
    """A person's token is not accepted. `reason` is for programs."""

    def __init__(self, reason: TokenReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class FilesUnusable(TrustError):
    """Files of a key, chain or roots are missing, contradict each other, or can be accessed by other users."""


class SecretUnreadable(TrustError):
    """A secret value in a configuration cannot be decrypted on this node. The text says which one, and what to do."""


class SecretNotDelivered(SecretUnreadable):
    """The node does not have a domain's secret for its present key. Its controller can send it again."""
