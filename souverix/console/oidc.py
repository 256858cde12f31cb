"""Signs people in at an OpenID provider, by authorisation code with PKCE (RFC 7636).

It gets the person's ID token. The controllers check it as well, for themselves.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import httpx
import jwt

from souverix.trust.errors import TrustError
from souverix.trust.tokens import parse_keys

#: Largest accepted difference between the provider's clock and ours.
CLOCK_SKEW_S = 60


class SignInFailed(Exception):
    """The provider refuses, does not answer, or sent something wrong."""


class Attempt(NamedTuple):
    """What the browser keeps while the person signs in."""

    #: Ties the provider's answer to this browser.
    state: str
    #: Ties the token to this attempt.
    nonce: str
    #: Ties the code to this attempt: only who knows it can redeem the code.
    verifier: str
    #: Where the person wanted to go.
    back: str

    @classmethod
    def begin(cls, back: str) -> Attempt:
        """Returns a new attempt."""
        return cls(secrets.token_urlsafe(), secrets.token_urlsafe(), secrets.token_urlsafe(), back)


class Tokens(NamedTuple):
    """What proves to controllers who a person is."""

    token: str
    #: Gets a new token. Empty: there will be none.
    refresh_token: str
    #: Different for different people, and always the same for one.
    person: str
    #: What the person is called.
    name: str
    expires_s: float


class _Endpoints(NamedTuple):
    authorization: str
    token: str
    keys: str


class Provider:
    """An OpenID provider. `secret` is empty if it issued none for this client."""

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

    async def sign_in_url(self, attempt: Attempt) -> str:
        """Returns the provider's page where the person signs in. Raises SignInFailed."""
        page = (await self._discover()).authorization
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
                "consent"  # Without it, providers ignore that scope: OpenID Connect Core 1.0, 11.
            )
        return f"{page}{'&' if '?' in page else '?'}{urlencode(query)}"

    async def redeem(self, code: str, attempt: Attempt) -> Tokens:
        """Returns the tokens for the code that the browser brought. Raises SignInFailed."""
        return await self._issue(
            attempt.nonce,
            grant_type="authorization_code",
            code=code,
            redirect_uri=self._redirect_url,
            code_verifier=attempt.verifier,
        )

    async def renew(self, tokens: Tokens) -> Tokens:
        """Returns new tokens of the same person. Raises SignInFailed."""
        renewed = await self._issue(
            "", grant_type="refresh_token", refresh_token=tokens.refresh_token
        )
        if renewed.person != tokens.person:
            raise SignInFailed("the provider's new token is that of another person")
        return renewed._replace(refresh_token=renewed.refresh_token or tokens.refresh_token)

    async def _issue(self, nonce: str, **form: str) -> Tokens:
        endpoints = await self._discover()
        # Asked for each time, because providers replace their keys. And first, because a code or a refresh token is
        # accepted once: the answer must not be lost.
        jwks = await self._request("GET", endpoints.keys)
        # Both are encoded before they are joined: RFC 6749, 2.3.1.
        auth = (quote(self._client_id, ""), quote(self._secret, "")) if self._secret else None
        response = _read_json(
            await self._request(
                "POST", endpoints.token, data={**form, "client_id": self._client_id}, auth=auth
            )
        )
        id_token = str(response.get("id_token", ""))
        try:
            key = parse_keys(jwks).of(jwt.get_unverified_header(id_token))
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
            raise SignInFailed(f"the provider's token is not valid: {error}") from error
        if nonce and claims.get("nonce") != nonce:
            raise SignInFailed("the provider's token is that of another sign-in")
        names = (claims.get(each) for each in ("preferred_username", "email", "name", "sub"))
        return Tokens(
            id_token,
            str(response.get("refresh_token", "")),
            f"at the provider: {claims['sub']}",
            str(next(filter(None, names))),
            float(claims["exp"]),
        )

    async def _discover(self) -> _Endpoints:
        """Returns the provider's addresses. They are asked for once."""
        if self._endpoints is None:
            url = f"{self._issuer.rstrip('/')}/.well-known/openid-configuration"
            document = _read_json(await self._request("GET", url))
            if document.get("issuer") != self._issuer:
                raise SignInFailed(f"the provider calls itself {document.get('issuer')!r:.200}")
            names = ("authorization_endpoint", "token_endpoint", "jwks_uri")
            self._endpoints = _Endpoints(*(str(document.get(name, "")) for name in names))
        return self._endpoints

    async def _request(self, method: str, url: str, **request: Any) -> bytes:
        try:
            response = await self._http.request(method, url, **request)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            reason = str(error) or type(error).__name__
            raise SignInFailed(f"the provider does not answer: {reason}") from error
        if not response.is_success:
            raise SignInFailed(f"the provider answers {response.status_code}: {response.text:.200}")
        return response.content


def _read_json(text: bytes) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except ValueError as error:
        raise SignInFailed(f"the provider's answer is not JSON: {error}") from error
    if not isinstance(found, dict):
        raise SignInFailed("the provider's answer is not a JSON object")
    return found
