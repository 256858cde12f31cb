"""Authentication for a shared console, through an OIDC provider or with a user certificate."""

from collections.abc import Sequence
from urllib.parse import parse_qsl, urlencode, urlsplit

from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route

from souverix.client import ClientError
from souverix.console.app import Console, Renderer, relative_url, sanitize_local_url
from souverix.console.form_handler import read_form
from souverix.console.login_codes import LoginCodes
from souverix.console.oidc import OidcClient, SignInAttempt, SignInFailed, UserTokens
from souverix.console.sessions import SessionStore
from souverix.console.view import PageView

#: The path of the OIDC redirect URI.
RETURN_PATH = "/signed-in"

#: How long a user has to complete the sign-in.
ATTEMPT_TTL_S = 600


class SignInAuthenticator:
    """Signs users in and maps each session to its user's console. `provider` is None if OIDC is not configured.

    Cookies use SameSite=Lax. With Strict, browsers would omit them after the provider's redirect or a link in an email.
    """

    def __init__(
        self,
        public_url: str,
        provider: OidcClient | None,
        login_codes: LoginCodes,
        sessions: SessionStore,
        renderer: Renderer,
    ) -> None:
        self._url = public_url
        self._provider = provider
        self._login_codes = login_codes
        self._sessions = sessions
        self._renderer = renderer
        self._is_https = public_url.startswith("https:")
        # This prefix prevents other hosts in the same DNS domain from setting the cookie.
        prefix = "__Host-" if self._is_https else ""
        self._session_cookie, self._attempt_cookie = f"{prefix}session", f"{prefix}sign-in"
        host = urlsplit(public_url).hostname or ""
        self.hosts: Sequence[str] = [f"[{host}]" if ":" in host else host]
        self.routes: Sequence[Route] = [
            Route("/sign-in", self._start_sign_in),
            Route(RETURN_PATH, self._finish_sign_in),
            Route("/hand-over", self._issue_code, methods=["POST"]),
            Route("/enter", self._redeem_code, methods=["GET", "POST"]),
            Route("/sign-out", self._sign_out, methods=["POST"]),
        ]

    async def authenticate(self, request: Request) -> Console | Response:
        """See `Authenticator`."""
        console = await self._sessions.get_console(self.session_key(request))
        return console or self._sign_in_page(request, relative_url(request))

    def session_key(self, request: Request) -> str:
        """See `Authenticator`."""
        return request.cookies.get(self._session_cookie, "")

    # OIDC sign-in.

    async def _start_sign_in(self, request: Request) -> Response:
        attempt = SignInAttempt.create(sanitize_local_url(request.query_params.get("back", "")))
        try:
            if self._provider is None:
                raise SignInFailed("no OIDC provider is configured for this console")
            url = await self._provider.sign_in_url(attempt)
        except SignInFailed as error:
            return self._sign_in_page(request, attempt.back, str(error))
        response = RedirectResponse(url, 303)
        self._set_cookie(response, self._attempt_cookie, urlencode(attempt._asdict()), ATTEMPT_TTL_S)
        return response

    async def _finish_sign_in(self, request: Request) -> Response:
        cookie_fields = dict(parse_qsl(request.cookies.get(self._attempt_cookie, "")))
        attempt = SignInAttempt(*(cookie_fields.get(name, "") for name in SignInAttempt._fields))
        query = request.query_params
        try:
            if self._provider is None or not attempt.state or query.get("state") != attempt.state:
                raise SignInFailed("the attempt has expired or was started in another browser")
            if "code" not in query:
                reason = query.get("error_description") or query.get("error")
                raise SignInFailed(f"the OIDC provider rejected the request: {reason}")
            tokens = await self._provider.redeem(query["code"], attempt)
        except SignInFailed as error:
            return self._sign_in_page(request, sanitize_local_url(attempt.back), str(error))
        return await self._start_session(request, tokens, sanitize_local_url(attempt.back))

    # Certificate sign-in.

    async def _issue_code(self, request: Request) -> Response:
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            return PlainTextResponse(await self._login_codes.issue(token))
        except ClientError as error:
            return PlainTextResponse(str(error), 403)

    async def _redeem_code(self, request: Request) -> Response:
        """Redeems a login code after the user confirms. The confirmation step prevents login CSRF."""
        if request.method == "POST":
            tokens = self._login_codes.redeem(request.cookies.get(self._attempt_cookie, ""))
            if tokens is not None:
                return await self._start_session(request, tokens, "/")
        code = request.query_params.get("code", "")
        user_name = self._login_codes.get_user_name(code)
        if not user_name:
            return self._sign_in_page(request, "/", "the link has expired or was already used")
        response = self._renderer.render_page(request, PageView("confirm-sign-in", "Sign in", {"user_name": user_name}))
        self._set_cookie(response, self._attempt_cookie, code, ATTEMPT_TTL_S)
        return response

    # Sessions.

    async def _start_session(self, request: Request, tokens: UserTokens, return_url: str) -> Response:
        await self._sessions.end(self.session_key(request))
        response = RedirectResponse(return_url, 303)
        self._set_cookie(response, self._session_cookie, await self._sessions.create(tokens))
        self._set_cookie(response, self._attempt_cookie, "", 0)
        return response

    async def _sign_out(self, request: Request) -> Response:
        key = self.session_key(request)
        console = await self._sessions.get_console(key)
        if console is not None and console.has_valid_token(await read_form(request)):
            await self._sessions.end(key)
        return RedirectResponse("/", 303)

    def _set_cookie(self, response: Response, name: str, value: str, max_age_s: int | None = None) -> None:
        response.set_cookie(name, value, max_age_s, secure=self._is_https, httponly=True, samesite="lax")

    def _sign_in_page(self, request: Request, return_url: str, message: str = "") -> Response:
        values = {"back": return_url, "error": message, "has_provider": self._provider is not None, "url": self._url}
        return self._renderer.render_page(request, PageView("sign-in", "Sign in", values), 403)
