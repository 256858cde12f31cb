"""Hostile user tokens, passed to OIDC authentication. `attack` adds the random mutations."""

import base64
import hashlib
import hmac
import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key

from souverix.trust.errors import TokenRejected
from souverix.trust.tokens import TokenRules, parse_keys, verify_token
from tests.hostile.in_process import InProcess, target_factory

NOW = datetime(2026, 1, 1, tzinfo=UTC)

#: Length of input that is far too long or too deep.
DEEP = 100_000

_RULES = TokenRules(
    provider="corp",
    issuer="https://login.example/fleet",
    audience="souverix",
    name_claim="sub",
    groups_claim="groups",
    clock_skew=timedelta(minutes=1),
    max_lifetime=timedelta(hours=1),
)


class _UserTokens(InProcess):
    """A user's token, as sent in call metadata."""

    def __init__(self) -> None:
        self._key = generate_private_key(SECP256R1())
        public = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(self._key.public_key()))
        self._shared = {"kid": "k1", "use": "sig", "alg": "ES256"}
        self._file = json.dumps({"keys": [public | self._shared]}).encode()
        self._keys = parse_keys(self._file)
        self.originals: Sequence[bytes] = [self._token(), self._token(sub="bob", groups=[])]

    def _token(self, header: dict[str, Any] | None = None, key: Any = None, **claims: Any) -> bytes:
        at_s = int(NOW.timestamp())
        all_claims = {
            "iss": _RULES.issuer,
            "aud": _RULES.audience,
            "sub": "alice",
            "iat": at_s,
            "exp": at_s + 600,
            "groups": ["noc"],
        } | claims
        headers = {"kid": "k1", **(header or {})}
        return jwt.encode(all_claims, jwt.Key.load(key or self._key, "ES256"), headers=headers).encode()

    def crafted(self) -> Iterator[bytes]:
        at_s = int(NOW.timestamp())
        stranger = generate_private_key(SECP256R1())
        own = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(stranger.public_key()))
        yield self._token(key=stranger)
        yield self._token({"jwk": own, "kid": "k1"}, stranger)
        yield self._token({"kid": "k2"})
        yield self._token({"kid": "../../etc/passwd"})
        yield self._token({"crit": ["b64"], "b64": False})
        yield self._token(iss="https://login.example/another")
        yield self._token(aud="another")
        yield self._token(sub="alice\n")
        yield self._token(sub="a" * 200)
        yield self._token(sub=7)
        yield self._token(exp=at_s - 600)
        yield self._token(nbf=at_s + 600)
        yield self._token(iat=at_s + 600, exp=at_s + 900)
        yield self._token(exp=at_s + 10**7)
        yield self._token(exp="1e999")
        yield self._token(exp=2**70)
        yield self._token(groups=["noc"] * 1_000)
        yield self._token(much="a" * 10_000)
        yield from self._unsigned()
        head, _, signature = self.originals[0].split(b".")
        other = self.originals[1].split(b".")[1]
        yield b".".join((head, other, signature))
        yield self.originals[0] + b"+/"  # Standard Base64, which Python 3.15 warns about in URL-safe data.
        yield b".".join((head, _encoded(b"[" * DEEP), signature))
        yield b"." * DEEP
        yield b"a" * 10_000_000
        yield b""

    def _unsigned(self) -> Iterator[bytes]:
        """Returns unsigned tokens, and tokens that use the public key or its file as the signing secret."""
        claims = self.originals[0].split(b".")[1]
        for algorithm in ("none", "None", "HS256"):
            head = _encoded(json.dumps({"alg": algorithm, "typ": "JWT", "kid": "k1"}).encode())
            signed_part = head + b"." + claims
            yield signed_part + b"."
            for secret in (b"", self._file):
                yield signed_part + b"." + _encoded(hmac.digest(secret, signed_part, hashlib.sha256))

    def is_same(self, data: bytes, original: bytes) -> bool:
        """Ignores only the signature's Base64 padding, which some issuers add."""
        return data.rstrip(b"=") == original

    def take(self, data: bytes) -> str:
        try:
            verify_token(data.decode("latin-1"), self._keys, _RULES, NOW)
        except TokenRejected as error:
            return error.reason.value
        return "ACCEPTED"

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


def _encoded(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


peoples_tokens = target_factory(_UserTokens)
