"""Tokens that people sign themselves, with the key of their certificate.

With such a token, a program acts for the person for a short time, without the certificate's key. The token contains the
certificate, and is valid in one domain. It is a JSON Web Token of a type of its own, so nobody takes it for the token
of an OpenID provider.
"""

from __future__ import annotations

import base64
from datetime import datetime, timedelta
from typing import Final

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from jwt.algorithms import ECAlgorithm

from souverix.trust.certificates import parse_der, to_der
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import Credentials
from souverix.trust.keys import is_tls_key
from souverix.trust.tokens import TokenKeys, TokenRules, verify_token

#: Longest life of a token. It cannot be revoked alone, only together with the certificate.
MAX_LIFE: Final = timedelta(hours=1)

CLOCK_SKEW: Final = timedelta(minutes=1)

_TYPE: Final = "souverix-certificate+jwt"
_ALGORITHM: Final = "ES256"

#: Issuer and id of the key in all these tokens. The certificate says who signed.
_OWNER: Final = "certificate"


def sign_token(credentials: Credentials, domain: str, now: datetime) -> str:
    """Returns a token that the controllers of a domain accept. Raises `CertificateRefused`."""
    claims = {
        "iss": _OWNER,
        "sub": credentials.identity.name,
        "aud": domain,
        "iat": int(now.timestamp()),
        "exp": int((now + MAX_LIFE).timestamp()),
    }
    certificate = base64.b64encode(to_der(credentials.leaf)).decode()
    headers = {"typ": _TYPE, "kid": _OWNER, "x5c": [certificate]}
    return jwt.encode(claims, credentials.key, _ALGORITHM, headers=headers)


def certificate_in(token: str) -> bytes | None:
    """Returns the certificate (DER) in a token, or None if the token is of another type. Nothing is checked yet."""
    try:
        header = jwt.get_unverified_header(token)
        return base64.b64decode(header["x5c"][0]) if header.get("typ") == _TYPE else None
    except (jwt.PyJWTError, ValueError, LookupError, TypeError, RecursionError):
        return None


def verify_signed(token: str, certificate: bytes, domain: str, now: datetime) -> datetime:
    """Checks that the owner of a certificate signed a token for a domain, and returns until when it is accepted.

    Raises `TokenRefused`, `CertificateRefused`. Whether the certificate is trusted is for the caller to check.
    """
    public = parse_der(certificate).public_key()
    if not isinstance(public, EllipticCurvePublicKey) or not is_tls_key(public):
        raise CertificateRefused(
            Reason.KEY_UNSUPPORTED, "the key of the certificate is not ECDSA P-256"
        )
    key = jwt.PyJWK(ECAlgorithm.to_jwk(public, as_dict=True), _ALGORITHM)
    rules = TokenRules(
        provider=_OWNER,
        issuer=_OWNER,
        audience=domain,
        name_claim="sub",
        groups_claim="",
        clock_skew=CLOCK_SKEW,
        max_life=MAX_LIFE,
    )
    return verify_token(token, TokenKeys({(_OWNER, _ALGORITHM): key}), rules, now).not_after
