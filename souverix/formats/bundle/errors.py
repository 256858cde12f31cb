"""Errors for rejected bundles, with a machine-readable reason and a human-readable message."""

import enum


class BundleErrorReason(enum.StrEnum):
    """Why a bundle was rejected. The values are part of the protocol."""

    NOT_A_BUNDLE = "NOT_A_BUNDLE"
    VERSION_UNKNOWN = "BUNDLE_VERSION_UNKNOWN"
    TRUNCATED = "BUNDLE_TRUNCATED"
    TRAILING_BYTES = "BUNDLE_TRAILING_BYTES"
    TOO_LARGE = "BUNDLE_TOO_LARGE"
    MALFORMED = "BUNDLE_MALFORMED"
    KEY_UNKNOWN = "BUNDLE_KEY_UNKNOWN"
    KEY_REVOKED = "BUNDLE_KEY_REVOKED"
    SIGNATURE_INVALID = "BUNDLE_SIGNATURE_INVALID"
    HASH_MISMATCH = "BUNDLE_HASH_MISMATCH"
    MANIFEST_MISMATCH = "BUNDLE_MANIFEST_MISMATCH"
    CHAIN_BROKEN = "BUNDLE_CHAIN_BROKEN"
    NOT_DECRYPTABLE = "BUNDLE_NOT_DECRYPTABLE"
    NOT_AN_AUDIT = "BUNDLE_NOT_AN_AUDIT_EXPORT"
    ROOT_UNKNOWN = "BUNDLE_ROOT_UNKNOWN"
    ROOT_CHAIN_INVALID = "BUNDLE_ROOT_CHAIN_INVALID"


#: The API error reasons for an invalid file. Only a controller can detect forged events, because it has their keys.
INVALID_BUNDLE_REASONS = frozenset({*BundleErrorReason, "BUNDLE_BATCH_SIGNATURE_INVALID"})


class InvalidBundle(Exception):
    """The file is not a valid bundle. Retrying with the same file does not help."""

    def __init__(self, reason: BundleErrorReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason
