"""OpenID Connect (OIDC) sign-in, using the authorization code flow with PKCE (RFC 7636).

The console obtains the user's ID token and sends it to the controller, which verifies it independently.
"""

import hashlib
import json
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import httpx
import jwt

from souverix.formatting import quote_truncated
from souverix.trust.errors import TrustError
from souverix.trust.tokens import parse_keys

#: Maximum tolerated clock skew between the provider and the console.
CLOCK_SKEW_S = 60


class SignInFailed(Exception):
    """The OIDC provider rejected the sign-in, was unreachable, or sent an invalid response."""


class SignInAttempt(NamedTuple):
    """The state of a sign-in in progress, stored in a browser cookie."""

    #: Binds the provider's response to this browser.
    state: str
    #: Binds the ID token to this attempt.
    nonce: str
    #: The PKCE code verifier, which is required to redeem the authorization code.
    verifier: str
    #: The URL to return to after sign-in.
    back: str

    @classmethod
    def create(cls, back: str) -> SignInAttempt:
        """Creates an attempt with a random state, nonce and verifier."""
        return cls(secrets.token_urlsafe(), secrets.token_urlsafe(), secrets.token_urlsafe(), back)


class UserTokens(NamedTuple):
    """A user's identity, and the tokens that prove it to controllers."""

    token: str
    #: Used to renew `token`. Empty if the token cannot be renewed.
    refresh_token: str
    #: A stable, unique identifier for the user.
    user_id: str
    #: The user's display name.
    name: str
    expires_s: float


class _Endpoints(NamedTuple):
    authorization: str
    token: str
    keys: str


class OidcClient:
    """A client for an OIDC provider. `secret` is the client secret, or empty for a public client."""

    def __init__(
        self,
        http: httpx.AsyncClient,
        issuer: str,
        client_id: str,
        secret: str,
        redirect_url: str,
        scopes: Sequence[str] = (),
    ) -> None:
        self._http = http
        self._issuer = issuer
        self._client_id = client_id
        self._secret = secret
        self._redirect_url = redirect_url
        self._scopes = " ".join(("openid", *scopes))
        self._endpoints: _Endpoints | None = None

    async def sign_in_url(self, attempt: SignInAttempt) -> str:
        """Returns the provider's authorization URL for an attempt. Raises `SignInFailed` if discovery fails."""
        endpoint = (await self._discover()).authorization
        challenge = urlsafe_b64encode(hashlib.sha256(attempt.verifier.encode()).digest())
        query = {
            "response_type": "code",
            "client_id": self._client_id,
            "redirect_uri": self._redirect_url,
            "scope": self._scopes,
            "state": attempt.state,
            "nonce": attempt.nonce,
            "code_challenge": challenge.decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        if "offline_access" in self._scopes.split():
            query["prompt"] = (
                # Otherwise, providers ignore offline_access (OpenID Connect Core 1.0, section 11).
                "consent"
            )
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"

    async def redeem(self, code: str, attempt: SignInAttempt) -> UserTokens:
        """Exchanges an authorization code for tokens. Raises `SignInFailed` on failure."""
        return await self._request_tokens(
            attempt.nonce,
            grant_type="authorization_code",
            code=code,
            redirect_uri=self._redirect_url,
            code_verifier=attempt.verifier,
        )

    async def renew(self, tokens: UserTokens) -> UserTokens:
        """Exchanges the refresh token for new tokens. Raises `SignInFailed` on failure."""
        new_tokens = await self._request_tokens("", grant_type="refresh_token", refresh_token=tokens.refresh_token)
        if new_tokens.user_id != tokens.user_id:
            raise SignInFailed("the renewed ID token belongs to a different user")
        return new_tokens._replace(refresh_token=new_tokens.refresh_token or tokens.refresh_token)

    async def _request_tokens(self, nonce: str, **form: str) -> UserTokens:
        endpoints = await self._discover()
        # Fetch the keys every time, because providers rotate them. Do so before the token request, so that a failure
        # does not waste a single-use code or refresh token.
        jwks = await self._request("GET", endpoints.keys)
        # The client ID and secret must be URL-encoded for basic authentication (RFC 6749, section 2.3.1).
        auth = (quote(self._client_id, ""), quote(self._secret, "")) if self._secret else None
        response = _read_json(
            await self._request("POST", endpoints.token, data={**form, "client_id": self._client_id}, auth=auth)
        )
        id_token = str(response.get("id_token", ""))
        try:
            key = parse_keys(jwks).find_key(jwt.get_unverified_header(id_token))
            claims = jwt.decode(
                id_token,
                key,
                algorithms=[key.algorithm_name],
                issuer=self._issuer,
                audience=self._client_id,
                leeway=CLOCK_SKEW_S,
                options={"require": ["exp", "iat", "sub"]},
            )
        except (jwt.PyJWTError, TrustError) as error:
            raise SignInFailed(f"the OIDC provider returned an invalid ID token: {error}") from error
        if nonce and claims.get("nonce") != nonce:
            raise SignInFailed("the ID token's nonce does not match this sign-in attempt")
        names = (claims.get(claim) for claim in ("preferred_username", "email", "name", "sub"))
        return UserTokens(
            id_token,
            str(response.get("refresh_token", "")),
            f"OIDC subject {claims['sub']}",
            str(next(filter(None, names))),
            float(claims["exp"]),
        )

    async def _discover(self) -> _Endpoints:
        """Returns the provider's endpoints, fetching its discovery document on first use."""
        if self._endpoints is None:
            url = f"{self._issuer.rstrip('/')}/.well-known/openid-configuration"
            document = _read_json(await self._request("GET", url))
            if document.get("issuer") != self._issuer:
                raise SignInFailed(
                    f"the OIDC provider reports issuer {quote_truncated(document.get('issuer'), 200)}, which does not "
                    "match sign_in.issuer"
                )
            names = ("authorization_endpoint", "token_endpoint", "jwks_uri")
            self._endpoints = _Endpoints(*(str(document.get(name, "")) for name in names))
        return self._endpoints

    async def _request(self, method: str, url: str, **request: Any) -> bytes:
        try:
            response = await self._http.request(method, url, **request)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            reason = str(error) or type(error).__name__
            raise SignInFailed(f"failed to reach the OIDC provider: {reason}") from error
        if not response.is_success:
            raise SignInFailed(f"the OIDC provider returned HTTP {response.status_code}: {response.text:.200}")
        return response.content


def _read_json(text: bytes) -> dict[str, Any]:
    try:
        document = json.loads(text)
    except ValueError as error:
        raise SignInFailed(f"the OIDC provider's response is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise SignInFailed("the OIDC provider's response is not a JSON object")
    return document
