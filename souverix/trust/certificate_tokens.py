"""Short-lived tokens that users sign with their own certificate's key.

A token lets an application act on a user's behalf without access to the private key. It embeds the certificate and is
valid in one domain. It is a JWT with a dedicated type, so that it cannot be mistaken for an OIDC token.
"""

import base64
from datetime import datetime, timedelta
from typing import Final

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from jwt.algorithms import ECAlgorithm

from souverix.trust.certificates import parse_der, to_der
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.files import Credentials
from souverix.trust.keys import is_tls_key
from souverix.trust.tokens import TokenKeys, TokenRules, verify_token

#: Maximum token lifetime. A token can be revoked only by revoking its certificate.
MAX_TOKEN_LIFETIME: Final = timedelta(hours=1)

CLOCK_SKEW: Final = timedelta(minutes=1)

_TYPE: Final = "souverix-certificate+jwt"
_ALGORITHM: Final = "ES256"

#: The constant issuer and key ID. The embedded certificate identifies the actual signer.
_ISSUER: Final = "certificate"


def sign_token(credentials: Credentials, domain: str, now: datetime) -> str:
    """Signs a token for use with a domain's controller. Raises `CertificateRejected`."""
    claims = {
        "iss": _ISSUER,
        "sub": credentials.identity.name,
        "aud": domain,
        "iat": int(now.timestamp()),
        "exp": int((now + MAX_TOKEN_LIFETIME).timestamp()),
    }
    certificate = base64.b64encode(to_der(credentials.leaf)).decode()
    headers = {"typ": _TYPE, "kid": _ISSUER, "x5c": [certificate]}
    return jwt.encode(claims, jwt.Key.load(credentials.key, _ALGORITHM), headers=headers)


def extract_token_certificate(token: str) -> bytes | None:
    """Extracts the unverified DER certificate from a token. Returns None for other token types."""
    try:
        header = jwt.get_unverified_header(token)
        return base64.b64decode(header["x5c"][0]) if header.get("typ") == _TYPE else None
    except jwt.PyJWTError, ValueError, LookupError, TypeError, RecursionError:
        return None


def verify_certificate_token(token: str, certificate: bytes, domain: str, now: datetime) -> datetime:
    """Verifies a certificate-signed token and returns its expiry. Raises `TokenRejected`, `CertificateRejected`.

    Args:
        token: The encoded JWT.
        certificate: The signer's DER certificate. The caller must check that it is trusted.
        domain: The required audience.
        now: The time at which the token must be valid.
    """
    public_key = parse_der(certificate).public_key()
    if not isinstance(public_key, EllipticCurvePublicKey) or not is_tls_key(public_key):
        raise CertificateRejected(Reason.KEY_UNSUPPORTED, "the certificate does not have an ECDSA P-256 key")
    key = jwt.PyJWK(ECAlgorithm.to_jwk(public_key, as_dict=True), _ALGORITHM)
    rules = TokenRules(
        provider=_ISSUER,
        issuer=_ISSUER,
        audience=domain,
        name_claim="sub",
        groups_claim="",
        clock_skew=CLOCK_SKEW,
        max_lifetime=MAX_TOKEN_LIFETIME,
    )
    return verify_token(token, TokenKeys({(_ISSUER, _ALGORITHM): key}), rules, now).not_after
