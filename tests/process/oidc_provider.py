"""A small OpenID provider: authorisation code with PKCE, refresh tokens, and real signatures."""

import hashlib
import json
import secrets
import ssl
import threading
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import parse_qsl, urlencode, urlsplit

from tests.support.fakes import tokens

CLIENT = "souverix-console"
SECRET = "the console's own"

FIELD = '<input type=hidden name="{}" value="{}">'


@dataclass
class OidcProvider:
    """The provider, as a context manager. Its sign-in page asks only for a user name."""

    #: The only allowed redirect URL.
    redirect_url: str
    #: Groups of each user.
    people: Mapping[str, list[str]]
    keys: tokens.Provider = field(default_factory=tokens.Provider)
    #: The token lifetime.
    life_s: int = 600
    #: The users who get no refresh tokens.
    not_renewed: Collection[str] = ()
    #: If set, tokens carry this nonce, as if from another sign-in.
    nonce: str = ""
    #: If None, the provider serves plaintext.
    tls: ssl.SSLContext | None = None
    #: The grants behind authorization codes and refresh tokens, which are single-use.
    _granted: dict[str, dict[str, str]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        provider = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                url = urlsplit(self.path)
                query = dict(parse_qsl(url.query))
                match url.path:
                    case "/.well-known/openid-configuration":
                        self._answer(json.dumps(provider.description()))
                    case "/keys":
                        self._answer(provider.keys.key_set().decode())
                    case "/authorize" if "user" not in query:
                        fields = "".join(FIELD.format(*map(escape, pair)) for pair in query.items())
                        self._answer(f"<form>{fields}<input name=user><button>Enter</button></form>")
                    case "/authorize":
                        self.send_response(302)
                        self.send_header("Location", provider.sign_in(query))
                        self.end_headers()

            def do_POST(self) -> None:
                text = self.rfile.read(int(self.headers["Content-Length"])).decode()
                authorization = self.headers.get("Authorization", "")
                issued = provider.issue(dict(parse_qsl(text)), authorization)
                self._answer(json.dumps(issued or {"error": "invalid_grant"}), 200 if issued else 400)

            def _answer(self, text: str, status: int = 200) -> None:
                self.send_response(status)
                self.send_header("Content-Type", "text/html" if "<" in text else "application/json")
                self.end_headers()
                self.wfile.write(text.encode())

            def log_message(self, format: str, *values: object) -> None:
                """Logs nothing."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if self.tls is not None:
            self._server.socket = self.tls.wrap_socket(self._server.socket, server_side=True)
        self.issuer = f"{'https' if self.tls else 'http'}://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def description(self) -> dict[str, str]:
        return {
            "issuer": self.issuer,
            "authorization_endpoint": f"{self.issuer}/authorize",
            "token_endpoint": f"{self.issuer}/token",
            "jwks_uri": f"{self.issuer}/keys",
        }

    def sign_in(self, query: Mapping[str, str]) -> str:
        """Returns the URL to which the user is redirected."""
        assert query["response_type"] == "code"
        assert query["client_id"] == CLIENT
        assert query["redirect_uri"] == self.redirect_url
        assert query["code_challenge_method"] == "S256"
        assert "openid" in query["scope"].split()
        is_known = query.get("user") in self.people
        back = {"code": self._grant(query)} if is_known else {"error": "access_denied"}
        return f"{self.redirect_url}?{urlencode(back | {'state': query['state']})}"

    def issue(self, form: Mapping[str, str], authorization: str) -> dict[str, Any] | None:
        """Returns tokens, or None if the request is rejected."""
        client, _, secret = b64decode(authorization.removeprefix("Basic ")).decode().partition(":")
        grant = self._granted.pop(form.get("code") or form.get("refresh_token", ""), None)
        if grant is None or (client, secret) != (CLIENT, "the%20console%27s%20own"):
            return None
        if form["grant_type"] == "authorization_code":
            hashed = hashlib.sha256(form["code_verifier"].encode()).digest()
            if urlsafe_b64encode(hashed).decode().rstrip("=") != grant["code_challenge"]:
                return None
        token = self.keys.token(
            grant["user"],
            lifetime=timedelta(seconds=self.life_s),
            iss=self.issuer,
            aud=CLIENT,
            nonce=self.nonce or grant["nonce"],
            groups=self.people[grant["user"]],
        )
        issued = {"access_token": secrets.token_hex(), "token_type": "Bearer", "id_token": token}
        # OpenID Connect Core 1.0, 11.
        is_ignored = "offline_access" in grant["scope"].split() and grant.get("prompt") != "consent"
        if grant["user"] not in self.not_renewed and not is_ignored:
            issued["refresh_token"] = self._grant(grant)
        return issued

    def _grant(self, grant: Mapping[str, str]) -> str:
        name = secrets.token_urlsafe()
        self._granted[name] = dict(grant)
        return name
