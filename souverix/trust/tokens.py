"""Verifies user tokens: JSON Web Tokens (RFC 7519) signed by an OIDC provider.

The caller supplies the provider's public keys (RFC 7517) and the current time, so no network access is needed.
Permissions are checked in `controller/auth`.

Each key is bound to one algorithm, which the token's header must match. This prevents algorithm confusion attacks.
Unsigned tokens are rejected, as are HMAC tokens, because anyone who can verify those can also forge them.
"""

import json
import math
import stat
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import FilesUnusable, TokenReason, TokenRejected
from souverix.trust.files import Reloaded
from souverix.trust.principals import MAX_NAME, NAME_PUNCTUATION, is_principal

#: The principal kind for token users. Certificates never use this kind, so the two cannot be confused.
KIND: Final = "oidc"

#: The accepted signature algorithms, all of which are asymmetric.
ALGORITHMS: Final = frozenset(
    ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
)

#: Maximum token size. gRPC may reject more than 8 KiB of metadata in total, and other entries also need space.
MAX_TOKEN_BYTES: Final = 7 * 1024

#: Limits on the size of a JWKS file and its number of keys. A provider typically has a few keys of about 1 KiB each.
MAX_KEYS_BYTES: Final = 256 * 1024
MAX_KEYS: Final = 64

#: Maximum key ID length.
MAX_KEY_ID: Final = 256

#: The minimum RSA key size that NIST SP 800-131A allows.
MIN_RSA_BITS: Final = 2048

#: Maximum number of groups in a token.
MAX_GROUPS: Final = 256

#: Length limits for quoting token or key values, and library errors, in error messages.
MAX_QUOTED: Final = 80
MAX_ERROR_CHARS: Final = 256

#: Latest time that can be formatted. Later times in claims are invalid.
_MAX_TIMESTAMP_S: Final = datetime(9999, 12, 31, tzinfo=UTC).timestamp()

#: `email_verified` states whether the provider has verified that the user owns the address.
_EMAIL, _EMAIL_VERIFIED = "email", "email_verified"


@dataclass(frozen=True, slots=True)
class TokenRules:
    """The rules for validating a token and mapping its claims to a user."""

    #: The provider's name in principals and groups: "corp" in "oidc:alice@corp".
    provider: str
    #: The required value of the `iss` claim.
    issuer: str
    #: The audience that the `aud` claim must contain.
    audience: str
    #: The claims that contain the user name and the group list. If `groups_claim` is empty, groups are ignored.
    name_claim: str
    groups_claim: str
    #: The tolerated skew between the provider's clock and the local clock.
    clock_skew: timedelta
    #: The maximum time between `iat` and `exp`. Limited because tokens cannot be revoked.
    max_lifetime: timedelta


@dataclass(frozen=True, slots=True)
class TokenUser:
    """The user that a verified token identifies, and the token's expiry."""

    #: For example "oidc:alice@corp".
    principal: str
    #: For example "group:noc@corp"; sorted.
    groups: tuple[str, ...]
    issuer: str
    #: The token's expiry plus the tolerated clock skew.
    not_after: datetime


class TokenKeys:
    """A provider's public keys, by key ID and algorithm."""

    def __init__(self, keys: Mapping[tuple[str, str], jwt.PyJWK], skipped: tuple[str, ...] = ()) -> None:
        self._keys = dict(keys)
        #: An explanation for each key in the file that was ignored.
        self.skipped = skipped

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TokenKeys) and self._public_keys() == other._public_keys()

    __hash__ = None  # type: ignore[assignment]

    def __len__(self) -> int:
        return len(self._keys)

    def find_key(self, header: Mapping[str, Any]) -> jwt.PyJWK:
        """Returns the key that matches a token's header. Raises `TokenRejected`."""
        algorithm, key_id = header.get("alg"), header.get("kid")
        if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
            raise TokenRejected(
                TokenReason.ALGORITHM,
                f"unsupported token algorithm {_quote(algorithm)}; supported algorithms: "
                f"{', '.join(sorted(ALGORITHMS))}",
            )
        matches = [entry for entry in self._keys if entry[0] == key_id]
        if not matches:
            raise TokenRejected(
                TokenReason.UNKNOWN_KEY,
                f"the token is signed by key {_quote(key_id)}, which is not in the provider's configured key set",
            )
        for name in matches:
            if name[1] == algorithm:
                return self._keys[name]
        raise TokenRejected(
            TokenReason.ALGORITHM,
            f"the token uses algorithm {algorithm}, but key {_quote(key_id)} is for "
            f"{', '.join(name[1] for name in matches)}",
        )

    def _public_keys(self) -> dict[tuple[str, str], Any]:
        return {name: key.key for name, key in self._keys.items()}


class ReloadedTokenKeys(Reloaded[TokenKeys]):
    """Provider keys that are reloaded when their file changes."""

    def __init__(self, path: Path) -> None:
        super().__init__(lambda: read_keys(path), path)
        self.path = path


def read_keys(path: Path) -> TokenKeys:
    """Reads a JWKS file. Raises `FilesUnusable`."""
    data = read_bounded(path, MAX_KEYS_BYTES)
    try:
        mode = path.stat().st_mode
    except OSError as error:
        raise FilesUnusable(f"failed to read {path}: {error.strerror}") from error
    if mode & stat.S_IWOTH:
        raise FilesUnusable(f"{path} is world-writable, so any user could add a key; run chmod 644 on it")
    try:
        return parse_keys(data)
    except FilesUnusable as error:
        raise FilesUnusable(f"{path}: {error}") from error


def parse_keys(data: bytes) -> TokenKeys:
    """Parses the usable keys in a JSON Web Key Set. Raises `FilesUnusable` if it is invalid or contains secrets."""
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise FilesUnusable(f"invalid JSON: {error}") from error
    entries = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(entries, list):
        raise FilesUnusable('not a JSON Web Key Set: expected {"keys": [{…}, …]}')
    if len(entries) > MAX_KEYS:
        raise FilesUnusable(f"too many keys ({len(entries)}, limit {MAX_KEYS})")
    keys: dict[tuple[str, str], jwt.PyJWK] = {}
    duplicates, skipped_keys = set(), []
    for index, entry in enumerate(entries):
        location = f"keys[{index}]"
        if not isinstance(entry, dict):
            skipped_keys.append(f"{location} is not a JSON object")
            continue
        _check_public(entry, location)
        key_id = entry.get("kid")
        if not isinstance(key_id, str) or not 0 < len(key_id) <= MAX_KEY_ID:
            skipped_keys.append(f"{location} must have a kid of 1 to {MAX_KEY_ID} characters")
            continue
        result = _parse_signing_key(entry)
        if isinstance(result, str):
            skipped_keys.append(f"{location} (kid {key_id!r}) {result}")
            continue
        # Providers may share one ID between keys with different uses or types (RFC 7517 §4.5).
        name = (key_id, result.algorithm_name)
        if name in keys:
            duplicates.add(name)
        keys[name] = result
    for name in sorted(duplicates):
        del keys[name]
        skipped_keys.append(f"multiple {name[1]} keys have the kid {name[0]!r}; ignoring all of them")
    if not keys:
        raise FilesUnusable("; ".join(["no usable keys", *skipped_keys]))
    return TokenKeys(keys, tuple(skipped_keys))


def verify_token(token: str, keys: TokenKeys, rules: TokenRules, now: datetime) -> TokenUser:
    """Verifies a token and returns the user that it identifies. Raises `TokenRejected`.

    Args:
        token: The encoded JWT.
        keys: The provider's public keys.
        rules: The required issuer, audience and lifetime, and the claims to read.
        now: The time at which the token must be valid.
    """
    if len(token) > MAX_TOKEN_BYTES:
        raise TokenRejected(
            TokenReason.TOO_LARGE, f"the token is too long ({len(token)} characters, limit {MAX_TOKEN_BYTES})"
        )
    try:
        key = keys.find_key(jwt.get_unverified_header(token))
        claims = jwt.decode(
            token,
            key,
            algorithms=[key.algorithm_name],
            issuer=rules.issuer,
            audience=rules.audience,
            # Times are checked below, against `now`.
            options={
                "require": ["exp", "iat", "iss", "aud", rules.name_claim],
                "verify_exp": False,
                "verify_iat": False,
                "verify_nbf": False,
            },
        )
    except jwt.PyJWTError as error:
        raise _translate_error(error, rules) from error
    except (ValueError, RecursionError) as error:
        # The JSON is nested too deeply, or has numbers that are too long.
        raise TokenRejected(TokenReason.MALFORMED, "the token is not a JSON Web Token") from error
    principal = _extract_principal(claims, rules)
    return TokenUser(
        principal, _extract_groups(claims, rules), rules.issuer, _check_validity_period(claims, rules, principal, now)
    )


def _check_public(key: Mapping[str, Any], location: str) -> None:
    if key.get("kty") == "oct":
        raise FilesUnusable(
            f"{location} is a shared secret (kty oct), which would let anyone who can read it forge tokens"
        )
    if "d" in key:
        raise FilesUnusable(f"{location} is a private key; the file must contain only public keys")


def _parse_signing_key(key: dict[str, Any]) -> jwt.PyJWK | str:
    """Parses a signature verification key, or returns the reason for skipping it, such as a different key use."""
    if key.get("use") not in (None, "sig"):
        return f"is not a signing key (use is {_quote(key['use'])})"
    operations = key.get("key_ops")
    if operations is not None and (not isinstance(operations, list) or "verify" not in operations):
        return "does not allow the verify operation"
    try:
        jwk = jwt.PyJWK(key)
    except (jwt.PyJWTError, ValueError, TypeError, KeyError) as error:
        return f"cannot be parsed ({type(error).__name__})"
    if jwk.algorithm_name not in ALGORITHMS:
        return f"uses the unsupported algorithm {jwk.algorithm_name}"
    if isinstance(jwk.key, rsa.RSAPublicKey) and jwk.key.key_size < MIN_RSA_BITS:
        return f"is a {jwk.key.key_size}-bit RSA key; at least {MIN_RSA_BITS} bits are required"
    return jwk


def _translate_error(error: jwt.PyJWTError, rules: TokenRules) -> TokenRejected:
    match error:
        case jwt.InvalidSignatureError():
            return TokenRejected(TokenReason.SIGNATURE, "the token's signature is invalid")
        case jwt.InvalidIssuerError():
            return TokenRejected(
                TokenReason.ISSUER, f"the token was not issued by the configured issuer {rules.issuer}"
            )
        case jwt.InvalidAudienceError():
            return TokenRejected(
                TokenReason.AUDIENCE,
                f"the token's audience is not {rules.audience!r}; request a token for that audience from the provider",
            )
        case jwt.MissingRequiredClaimError():
            return TokenRejected(TokenReason.CLAIM_MISSING, f"the token is missing the {error.claim!r} claim")
        case jwt.InvalidAlgorithmError():
            return TokenRejected(TokenReason.ALGORITHM, "the token's algorithm does not match its key")
    return TokenRejected(TokenReason.MALFORMED, f"the token is malformed: {error}"[:MAX_ERROR_CHARS])


def _extract_principal(claims: Mapping[str, Any], rules: TokenRules) -> str:
    principal = _format_principal(KIND, claims[rules.name_claim], rules)
    if principal is None:
        raise TokenRejected(
            TokenReason.IDENTITY_MISSING,
            f"claim {rules.name_claim!r} is not a valid user name: it may contain only letters, "
            f"digits and {NAME_PUNCTUATION}, up to {MAX_NAME} characters including the provider name; configure "
            "a different name_claim",
        )
    if rules.name_claim == _EMAIL and claims.get(_EMAIL_VERIFIED) is not True:
        raise TokenRejected(
            TokenReason.IDENTITY_MISSING,
            f"the provider has not verified the user's email address (claim {_EMAIL_VERIFIED} is not true)",
        )
    return principal


def _extract_groups(claims: Mapping[str, Any], rules: TokenRules) -> tuple[str, ...]:
    """Returns the user's groups, omitting invalid names, which no role binding could match."""
    claim = claims.get(rules.groups_claim) if rules.groups_claim else None
    # Providers may encode a single group as a string, and an empty list as null.
    values = claim if isinstance(claim, list) else [claim]
    if len(values) > MAX_GROUPS:
        raise TokenRejected(
            TokenReason.TOO_MANY_GROUPS, f"the token has too many groups ({len(values)}, limit {MAX_GROUPS})"
        )
    groups = {name for value in values if (name := _format_principal("group", value, rules)) is not None}
    return tuple(sorted(groups))


def _format_principal(kind: str, value: object, rules: TokenRules) -> str | None:
    """Converts a claim value such as "alice" to "oidc:alice@corp". Returns None if it is not a valid name."""
    principal = f"{kind}:{value}@{rules.provider}"
    return principal if value and isinstance(value, str) and is_principal(principal) else None


def _check_validity_period(claims: Mapping[str, Any], rules: TokenRules, principal: str, now: datetime) -> datetime:
    """Checks the time claims, and returns the expiry including clock skew. Raises `TokenRejected`."""
    issued_at, expiry = _parse_time_claim(claims, "iat"), _parse_time_claim(claims, "exp")
    not_before = max(issued_at, _parse_time_claim(claims, "nbf")) if "nbf" in claims else issued_at
    if not_before > now + rules.clock_skew:
        raise TokenRejected(
            TokenReason.NOT_YET_VALID,
            f"the token for {principal} is not valid until {not_before:%Y-%m-%dT%H:%M:%SZ}; check for clock skew",
        )
    if not timedelta() < expiry - issued_at <= rules.max_lifetime:
        raise TokenRejected(
            TokenReason.LIFETIME_TOO_LONG,
            f"the token for {principal} has a lifetime of {expiry - issued_at}; the maximum is {rules.max_lifetime}",
        )
    if now > expiry + rules.clock_skew:
        raise TokenRejected(
            TokenReason.EXPIRED, f"the token for {principal} expired at {expiry:%Y-%m-%dT%H:%M:%SZ}; get a new token"
        )
    return expiry + rules.clock_skew


def _parse_time_claim(claims: Mapping[str, Any], name: str) -> datetime:
    value = claims[name]
    if (
        isinstance(value, bool)
        or not isinstance(value, int | float)
        or not math.isfinite(value)
        or not 0 <= value < _MAX_TIMESTAMP_S
    ):
        raise TokenRejected(TokenReason.MALFORMED, f"claim {name!r} is not a valid timestamp")
    return datetime.fromtimestamp(value, UTC)


def _quote(value: object) -> str:
    return repr(value)[:MAX_QUOTED]
