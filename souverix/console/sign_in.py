"""Authentication of a shared console: users sign in at an OpenID provider, or with their certificate."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import parse_qsl, urlencode, urlsplit

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route

from souverix.client import ClientError
from souverix.console.app import Console, Renderer, address_of, local_address, read_form
from souverix.console.login_codes import LoginCodes
from souverix.console.oidc import Attempt, Provider, SignInFailed, Tokens
from souverix.console.sessions import Sessions
from souverix.console.view import View

#: Where the provider sends the browser after the sign-in.
RETURN_PATH = "/signed-in"

#: Longest time for signing in at the provider.
ATTEMPT_TTL_S = 600


class SignInAuthenticator:
    """Leads everybody to a console of their own, after they have signed in. `provider` is None if there is none.

    Cookies are `lax`: with `strict`, browsers would not send them after the provider's page, or from a link in a mail.
    """

    def __init__(
        self,
        public_url: str,
        provider: Provider | None,
        login_codes: LoginCodes,
        sessions: Sessions,
        renderer: Renderer,
    ) -> None:
        self._url = public_url
        self._provider = provider
        self._login_codes = login_codes
        self._sessions = sessions
        self._renderer = renderer
        self._is_https = public_url.startswith("https:")
        # With this prefix, no other host of the same domain can set the cookie.
        prefix = "__Host-" if self._is_https else ""
        self._session_cookie, self._attempt_cookie = f"{prefix}session", f"{prefix}sign-in"
        host = urlsplit(public_url).hostname or ""
        self.hosts: Sequence[str] = [f"[{host}]" if ":" in host else host]
        self.routes: Sequence[Route] = [
            Route("/sign-in", self._begin),
            Route(RETURN_PATH, self._finish),
            Route("/hand-over", self._issue_code, methods=["POST"]),
            Route("/enter", self._redeem_code, methods=["GET", "POST"]),
            Route("/sign-out", self._sign_out, methods=["POST"]),
        ]

    async def authenticate(self, request: Request) -> Console | Response:
        """See `Authenticator`."""
        console = await self._sessions.console_of(self._session_key(request))
        return console or self._sign_in_page(request, address_of(request))

    # At the provider.

    async def _begin(self, request: Request) -> Response:
        attempt = Attempt.begin(local_address(request.query_params.get("back", "")))
        try:
            if self._provider is None:
                raise SignInFailed("this console has no provider")
            url = await self._provider.sign_in_url(attempt)
        except SignInFailed as error:
            return self._sign_in_page(request, attempt.back, str(error))
        response = RedirectResponse(url, 303)
        self._set_cookie(
            response, self._attempt_cookie, urlencode(attempt._asdict()), ATTEMPT_TTL_S
        )
        return response

    async def _finish(self, request: Request) -> Response:
        stored = dict(parse_qsl(request.cookies.get(self._attempt_cookie, "")))
        attempt = Attempt(*(stored.get(name, "") for name in Attempt._fields))
        query = request.query_params
        try:
            if self._provider is None or not attempt.state or query.get("state") != attempt.state:
                raise SignInFailed("it was not begun in this browser, or took too long")
            if "code" not in query:
                refusal = query.get("error_description") or query.get("error")
                raise SignInFailed(f"the provider refuses: {refusal}")
            tokens = await self._provider.redeem(query["code"], attempt)
        except SignInFailed as error:
            return self._sign_in_page(request, local_address(attempt.back), str(error))
        return await self._signed_in(request, tokens, local_address(attempt.back))

    # With a certificate.

    async def _issue_code(self, request: Request) -> Response:
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            return PlainTextResponse(await self._login_codes.issue(token))
        except ClientError as error:
            return PlainTextResponse(str(error), 403)

    async def _redeem_code(self, request: Request) -> Response:
        """Asks before it signs somebody in: another site could have sent the browser here, with a code of its own."""
        if request.method == "POST":
            tokens = self._login_codes.redeem(request.cookies.get(self._attempt_cookie, ""))
            if tokens is not None:
                return await self._signed_in(request, tokens, "/")
        code = request.query_params.get("code", "")
        person = self._login_codes.person(code)
        if not person:
            return self._sign_in_page(request, "/", "the address was used already, or is too old")
        response = self._renderer.page(
            request, View("confirm-sign-in", "Sign in", {"person": person})
        )
        self._set_cookie(response, self._attempt_cookie, code, ATTEMPT_TTL_S)
        return response

    # Sessions.

    async def _signed_in(self, request: Request, tokens: Tokens, back: str) -> Response:
        await self._sessions.end(self._session_key(request))
        response = RedirectResponse(back, 303)
        self._set_cookie(response, self._session_cookie, await self._sessions.begin(tokens))
        self._set_cookie(response, self._attempt_cookie, "", 0)
        return response

    async def _sign_out(self, request: Request) -> Response:
        key = self._session_key(request)
        console = await self._sessions.console_of(key)
        if console is not None and console.has_valid_token(await read_form(request)):
            await self._sessions.end(key)
        return RedirectResponse("/", 303)

    def _session_key(self, request: Request) -> str:
        return request.cookies.get(self._session_cookie, "")

    def _set_cookie(
        self, response: Response, name: str, value: str, max_age_s: int | None = None
    ) -> None:
        response.set_cookie(
            name, value, max_age_s, secure=self._is_https, httponly=True, samesite="lax"
        )

    def _sign_in_page(self, request: Request, back: str, message: str = "") -> Response:
        values = {
            "back": back,
            "error": message,
            "has_provider": self._provider is not None,
            "url": self._url,
        }
        return self._renderer.page(request, View("sign-in", "Sign in", values), 403)
