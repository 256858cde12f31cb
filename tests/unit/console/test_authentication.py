"""Browser authentication for the console."""

import httpx

from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.console.authentication import KeyAuthenticator
from souverix.console.login_codes import LoginCodes
from souverix.console.routes import create_app
from souverix.console.sessions import SessionStore
from souverix.console.sign_in import SignInAuthenticator


async def test_a_browser_can_open_two_consoles() -> None:
    renderer, fleets = Renderer(), {"http://127.0.0.1:1001": "one", "http://127.0.0.1:1002": "two"}
    mounts: dict[str, httpx.AsyncBaseTransport | None] = {
        url: httpx.ASGITransport(
            create_app(KeyAuthenticator(Console(AsyncClient(Context(server="127.0.0.1:1")), renderer), renderer, key))
        )
        for url, key in fleets.items()
    }
    async with httpx.AsyncClient(mounts=mounts) as browser:
        for url, key in fleets.items():
            assert (await browser.get(f"{url}/do/nothing")).status_code == 403
            await browser.get(f"{url}/do/nothing", params={"key": key})
        for url in fleets:
            assert (await browser.get(f"{url}/do/nothing")).status_code == 404


async def test_shared_console_supports_an_ipv6_address() -> None:
    url, renderer, context = "https://[::1]:8443", Renderer(), Context(server="127.0.0.1:1")
    sessions = SessionStore(None, context, renderer, session_s=3600)
    authenticator = SignInAuthenticator(url, None, LoginCodes(context), sessions, renderer)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(create_app(authenticator))) as browser:
        assert "Sign in" in (await browser.get(url)).text
        assert (await browser.get("https://[::2]:8443")).status_code == 400
