"""Checks people's tokens: JSON Web Tokens (RFC 7519) that an OpenID provider signed.

The provider's public keys (RFC 7517) and the time are arguments, so no network is needed. Permissions
are checked in `controller/auth`.

Each key is valid for one algorithm only, and the token's header must name that one. So a token cannot choose how it is
checked. Unsigned tokens are refused. So are tokens signed with a shared secret (HMAC), because anybody who can check
them could also make them.
"""

from __future__ import annotations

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
from souverix.trust.errors import FilesUnusable, TokenReason, TokenRefused
from souverix.trust.files import Reloaded
from souverix.trust.principals import MAX_NAME, SIGNS, is_principal

#: Kind of the principals in tokens. Certificates never have this kind, so the two cannot be confused.
KIND: Final = "oidc"

#: Accepted signature algorithms: those with a private key that only the provider has.
ALGORITHMS: Final = frozenset(
    ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
)

#: Longest token. gRPC may refuse more than 8 KiB of metadata in total; this leaves room for other entries.
MAX_TOKEN_BYTES: Final = 7 * 1024

#: Largest file of keys in bytes, and most keys in it. A provider has a handful, of about 1 KiB each.
MAX_KEYS_BYTES: Final = 256 * 1024
MAX_KEYS: Final = 64

#: Longest id of a key.
MAX_KEY_ID: Final = 256

#: Shortest RSA key, in bits, that NIST SP 800-131A still allows.
MIN_RSA_BITS: Final = 2048

#: Most groups in a token: enough for one person.
MAX_GROUPS: Final = 256

#: Most characters that an error message quotes from a token or key, and from an error of the library.
MAX_QUOTED: Final = 80
MAX_ERROR_CHARS: Final = 256

#: Latest time that can be formatted. Later times in claims are invalid.
_LAST_S: Final = datetime(9999, 12, 31, tzinfo=UTC).timestamp()

#: The second claim tells whether the provider has verified that the e-mail address belongs to the person.
_EMAIL, _EMAIL_VERIFIED = "email", "email_verified"


@dataclass(frozen=True, slots=True)
class TokenRules:
    """Which tokens are accepted, and which claims are read."""

    #: The provider's name in principals and groups: "corp" in "oidc:alice@corp".
    provider: str
    #: The required value of claim `iss`.
    issuer: str
    #: The audience that claim `aud` must contain.
    audience: str
    #: Claim with the person's name, and claim with the list of groups. Empty: groups are not read.
    name_claim: str
    groups_claim: str
    #: Largest accepted difference between the provider's clock and ours.
    clock_skew: timedelta
    #: Longest time between `iat` and `exp`. It is limited because a token cannot be revoked.
    max_life: timedelta


@dataclass(frozen=True, slots=True)
class Person:
    """The person that a token names, and when the token expires."""

    #: For example "oidc:alice@corp".
    principal: str
    #: For example "group:noc@corp"; sorted.
    groups: tuple[str, ...]
    issuer: str
    #: The token's expiry, plus the accepted clock difference.
    not_after: datetime


class TokenKeys:
    """A provider's public keys, by id and algorithm."""

    def __init__(
        self, keys: Mapping[tuple[str, str], jwt.PyJWK], skipped: tuple[str, ...] = ()
    ) -> None:
        self._keys = dict(keys)
        #: Keys of the file that are not used, with the reasons.
        self.skipped = skipped

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TokenKeys) and self._numbers() == other._numbers()

    __hash__ = None  # type: ignore[assignment]

    def __len__(self) -> int:
        return len(self._keys)

    def of(self, header: Mapping[str, Any]) -> jwt.PyJWK:
        """The key that a token's header names. Raises `TokenRefused`."""
        algorithm, key_id = header.get("alg"), header.get("kid")
        if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
            raise TokenRefused(
                TokenReason.ALGORITHM,
                f"a token signed by {_quoted(algorithm)} is not accepted; accepted are {', '.join(sorted(ALGORITHMS))}",
            )
        known = [each for each in self._keys if each[0] == key_id]
        if not known:
            raise TokenRefused(
                TokenReason.UNKNOWN_KEY,
                f"the token is signed by key {_quoted(key_id)}, which is not among the provider's keys known here",
            )
        for name in known:
            if name[1] == algorithm:
                return self._keys[name]
        raise TokenRefused(
            TokenReason.ALGORITHM,
            f"the token says {algorithm}, and its key {_quoted(key_id)} is for {', '.join(name[1] for name in known)}",
        )

    def _numbers(self) -> dict[tuple[str, str], Any]:
        return {name: key.key for name, key in self._keys.items()}


class ReloadedTokenKeys(Reloaded[TokenKeys]):
    """Keys that are reloaded from their file."""

    def __init__(self, path: Path) -> None:
        super().__init__(lambda: read_keys(path), path)
        self.path = path


def read_keys(path: Path) -> TokenKeys:
    """Reads the keys of a file. Raises `FilesUnusable`, which names the file and the problem."""
    data = read_bounded(path, MAX_KEYS_BYTES)
    try:
        mode = path.stat().st_mode
    except OSError as error:
        raise FilesUnusable(f"{path} cannot be read: {error.strerror}") from error
    if mode & stat.S_IWOTH:
        raise FilesUnusable(
            f"{path} is writable by everybody, so anybody could add a key: chmod 644 it"
        )
    try:
        return parse_keys(data)
    except FilesUnusable as error:
        raise FilesUnusable(f"{path}: {error}") from error


def parse_keys(data: bytes) -> TokenKeys:
    """The usable keys of a JSON Web Key Set. Raises `FilesUnusable` if it is invalid or contains secrets."""
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise FilesUnusable(f"no JSON: {error}") from error
    listed = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(listed, list):
        raise FilesUnusable('no JSON Web Key Set, which is {"keys": [{…}, …]}')
    if len(listed) > MAX_KEYS:
        raise FilesUnusable(f"{len(listed)} keys; at most {MAX_KEYS} are taken")
    keys: dict[tuple[str, str], jwt.PyJWK] = {}
    duplicates, skipped = set(), []
    for number, each in enumerate(listed):
        where = f"keys[{number}]"
        if not isinstance(each, dict):
            skipped.append(f"{where} is not a JSON object")
            continue
        _check_public(each, where)
        key_id = each.get("kid")
        if not isinstance(key_id, str) or not 0 < len(key_id) <= MAX_KEY_ID:
            skipped.append(f"{where} has no kid of at most {MAX_KEY_ID} characters")
            continue
        found = _usable(each)
        if isinstance(found, str):
            skipped.append(f"{where}, kid {key_id!r}, {found}")
            continue
        # Providers may use one id for keys with different uses or of different types (RFC 7517 §4.5).
        name = (key_id, found.algorithm_name)
        if name in keys:
            duplicates.add(name)
        keys[name] = found
    for name in sorted(duplicates):
        del keys[name]
        skipped.append(f"two keys for {name[1]} have the kid {name[0]!r}: neither is taken")
    if not keys:
        raise FilesUnusable("; ".join(["no key can be used", *skipped]))
    return TokenKeys(keys, tuple(skipped))


def verify_token(token: str, keys: TokenKeys, rules: TokenRules, now: datetime) -> Person:
    """Verifies a token and returns the person that it names. Raises `TokenRefused`."""
    if len(token) > MAX_TOKEN_BYTES:
        raise TokenRefused(
            TokenReason.TOO_LARGE,
            f"the token has {len(token)} characters; at most {MAX_TOKEN_BYTES} are taken",
        )
    try:
        key = keys.of(jwt.get_unverified_header(token))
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
        raise _refused(error, rules) from error
    except (ValueError, RecursionError) as error:
        # The JSON is nested too deeply, or has numbers that are too long.
        raise TokenRefused(TokenReason.MALFORMED, "the token is not a JSON Web Token") from error
    principal = _principal_of(claims, rules)
    return Person(
        principal, _groups(claims, rules), rules.issuer, _end(claims, rules, principal, now)
    )


def _check_public(key: Mapping[str, Any], where: str) -> None:
    if key.get("kty") == "oct":
        raise FilesUnusable(
            f"{where} is a secret that is shared with the provider (kty oct): whoever can read it could make tokens"
        )
    if "d" in key:
        raise FilesUnusable(f"{where} is a private key; the file takes the public halves only")


def _usable(key: dict[str, Any]) -> jwt.PyJWK | str:
    """The key, or the reason why it is skipped: files may also contain keys for other uses."""
    if key.get("use") not in (None, "sig"):
        return f"is for use {_quoted(key['use'])}"
    operations = key.get("key_ops")
    if operations is not None and (not isinstance(operations, list) or "verify" not in operations):
        return "is not for verifying"
    try:
        found = jwt.PyJWK(key)
    except (jwt.PyJWTError, ValueError, TypeError, KeyError) as error:
        return f"cannot be read ({type(error).__name__})"
    if found.algorithm_name not in ALGORITHMS:
        return f"is for {found.algorithm_name}, which is not accepted"
    if isinstance(found.key, rsa.RSAPublicKey) and found.key.key_size < MIN_RSA_BITS:
        return f"is an RSA key of {found.key.key_size} bits; at least {MIN_RSA_BITS} are needed"
    return found


def _refused(error: jwt.PyJWTError, rules: TokenRules) -> TokenRefused:
    match error:
        case jwt.InvalidSignatureError():
            return TokenRefused(
                TokenReason.SIGNATURE, "the token's signature is not of the key that it names"
            )
        case jwt.InvalidIssuerError():
            return TokenRefused(
                TokenReason.ISSUER, f"the token is not of {rules.issuer}, whose tokens are accepted"
            )
        case jwt.InvalidAudienceError():
            return TokenRefused(
                TokenReason.AUDIENCE,
                f"the token's audience is not {rules.audience!r}; ask the provider for one with that audience",
            )
        case jwt.MissingRequiredClaimError():
            return TokenRefused(
                TokenReason.CLAIM_MISSING, f"the token has no claim {error.claim!r}"
            )
        case jwt.InvalidAlgorithmError():
            return TokenRefused(TokenReason.ALGORITHM, "the token's algorithm is not its key's")
    return TokenRefused(TokenReason.MALFORMED, f"the token is malformed: {error}"[:MAX_ERROR_CHARS])


def _principal_of(claims: Mapping[str, Any], rules: TokenRules) -> str:
    principal = _principal(KIND, claims[rules.name_claim], rules)
    if principal is None:
        raise TokenRefused(
            TokenReason.IDENTITY_MISSING,
            f"claim {rules.name_claim!r} is not a name of letters, digits and {SIGNS}, at most {MAX_NAME} with the "
            "provider's; configure another name_claim",
        )
    if rules.name_claim == _EMAIL and claims.get(_EMAIL_VERIFIED) is not True:
        raise TokenRefused(
            TokenReason.IDENTITY_MISSING,
            f"the provider has not verified the address (claim {_EMAIL_VERIFIED}): anybody could claim it",
        )
    return principal


def _groups(claims: Mapping[str, Any], rules: TokenRules) -> tuple[str, ...]:
    """The person's groups. Groups that no role binding can name are left out, because they grant nothing."""
    claim = claims.get(rules.groups_claim) if rules.groups_claim else None
    # Providers may write a single group as a string, and no groups as null.
    listed = claim if isinstance(claim, list) else [claim]
    if len(listed) > MAX_GROUPS:
        raise TokenRefused(
            TokenReason.TOO_MANY_GROUPS,
            f"the token names {len(listed)} groups; at most {MAX_GROUPS} are taken",
        )
    groups = {name for each in listed if (name := _principal("group", each, rules)) is not None}
    return tuple(sorted(groups))


def _principal(kind: str, value: object, rules: TokenRules) -> str | None:
    """The principal or group of a claim's value: "oidc:alice@corp" for "alice". None if it is not a valid name."""
    found = f"{kind}:{value}@{rules.provider}"
    return found if value and isinstance(value, str) and is_principal(found) else None


def _end(claims: Mapping[str, Any], rules: TokenRules, principal: str, now: datetime) -> datetime:
    """The time until which the token is accepted. Raises `TokenRefused` if it is not valid now."""
    issued, end = _time(claims, "iat"), _time(claims, "exp")
    begin = max(issued, _time(claims, "nbf")) if "nbf" in claims else issued
    if begin > now + rules.clock_skew:
        raise TokenRefused(
            TokenReason.NOT_YET_VALID,
            f"the token of {principal} is good from {begin:%Y-%m-%dT%H:%M:%SZ}; is a clock wrong?",
        )
    if not timedelta() < end - issued <= rules.max_life:
        raise TokenRefused(
            TokenReason.LIFETIME_TOO_LONG,
            f"the token of {principal} lasts {end - issued}; at most {rules.max_life} is accepted",
        )
    if now > end + rules.clock_skew:
        raise TokenRefused(
            TokenReason.EXPIRED,
            f"the token of {principal} ended at {end:%Y-%m-%dT%H:%M:%SZ}; get a new one",
        )
    return end + rules.clock_skew


def _time(claims: Mapping[str, Any], name: str) -> datetime:
    value = claims[name]
    if (
        isinstance(value, bool)
        or not isinstance(value, int | float)
        or not math.isfinite(value)
        or not 0 <= value < _LAST_S
    ):
        raise TokenRefused(TokenReason.MALFORMED, f"claim {name!r} is not a time")
    return datetime.fromtimestamp(value, UTC)


def _quoted(value: object) -> str:
    return repr(value)[:MAX_QUOTED]
