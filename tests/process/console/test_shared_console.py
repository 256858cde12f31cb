"""Users sign in to a shared console, and their own roles determine what they can see and do."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Browser

from souverix.client.pin_files import PinFile
from souverix.trust.files import IDENTITY_FILE, ROOTS_FILE
from souverix.trust.identity import Kind
from tests.process.console.consoles import form_fields, http_client, wait_for_update
from tests.process.ctl import Ctl
from tests.process.oidc_provider import CLIENT, SECRET, OidcProvider
from tests.support.processes.starter import accepts_connections
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import free_port
from tools.lab.waiting import DEADLINE_S, wait_until

TOP = "global"
#: Groups of each user. The first is domain-admin, the second viewer.
PEOPLE = {"alice": ["noc"], "bob": ["guests"], "mallory": []}
ROLLOUT = {"name": f"domains/{TOP}/policies/gateway", "back": "/"}
PAUSE = "/do/pause-rollout"


@dataclass
class SharedConsole:
    """A running console and its provider."""

    url: str
    roots: Path
    provider: OidcProvider
    ctl: Ctl
    log: Path
    state_dir: Path

    @contextmanager
    def browser(self, person: str = "") -> Iterator[httpx.Client]:
        """A browser, in which the user has signed in."""
        with http_client(self.url, self.roots) as browser:
            if person:
                sign_in(browser, person)
            yield browser


def sign_in(browser: httpx.Client, person: str, back: str = "/theme") -> httpx.Response:
    """Signs in, and returns the page to which this leads."""
    return browser.get(provider_page(browser, person, back))


def provider_page(browser: httpx.Client, person: str, back: str = "/") -> str:
    """Starts a sign-in, and returns the provider's page with the user's name entered."""
    begun = browser.get("/sign-in", params={"back": back}, follow_redirects=False)
    return f"{begun.headers['location']}&user={person}"


def form_token(page: httpx.Response) -> str:
    found = re.search(r'name="token" value="(\w+)"', page.text)
    assert found is not None
    return found[1]


@pytest.fixture(scope="module")
def shared_console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedConsole]:
    directory = tmp_path_factory.mktemp("federation")
    user_address, port = f"127.0.0.1:{free_port(taken=())}", free_port(taken=())
    url = f"https://127.0.0.1:{port}"
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite")]
    federation = LocalFederation(directory, plans)
    with OidcProvider(f"{url}/signed-in", PEOPLE) as provider, federation:
        config = federation.config_path(TOP)
        listen = f'[listen]\nuser_address = "{user_address}"'
        config.write_text(
            config.read_text().replace("[listen]", listen)
            + f'[access.oidc]\nname = "corp"\nissuer = "{provider.issuer}"\n'
            f'audience = "{CLIENT}"\n'
        )
        federation.start_all()
        operator = federation.certificates.leaf(TOP, Kind.USER, "operator")
        ctl = Ctl(
            federation.server(TOP),
            SOUVERIX_TLS=str(operator),
            SSL_CERT_FILE=str(operator / ROOTS_FILE),  # for the console's certificate
        )
        ctl("create", "node", "n1")
        ctl("create", "policy", f"{TOP}/base", "--version", "app=2.0")
        ctl("create", "policy", f"{TOP}/gateway", "--config", "app:port=1", "--wave", "50%")
        ctl("create", "role-binding", TOP, "--role", "domain-admin", "--member", "group:noc@corp")
        ctl("create", "role-binding", TOP, "--role", "viewer", "--member", "group:guests@corp")
        certificate = federation.certificates.leaf(TOP, Kind.CONTROLLER, "console")
        identity, roots = certificate / IDENTITY_FILE, certificate / ROOTS_FILE
        secret = directory / "secret"
        secret.write_text(f"{SECRET}\n")
        settings = directory / "console.toml"
        settings.write_text(
            f'public_url = "{url}"\nlisten = "127.0.0.1:{port}"\n'
            f'state_dir = "{directory / "state"}"\n'
            f'[tls]\ncertificate = "{identity}"\nkey = "{identity}"\n'
            f'[controller]\naddresses = ["{user_address}"]\nca = "{roots}"\n'
            f'[sign_in]\nissuer = "{provider.issuer}"\nclient_id = "{CLIENT}"\n'
            f'client_secret_file = "{secret}"\nscopes = ["profile", "offline_access"]\n'
        )
        command = [sys.executable, "-m", "souverix.console.main", "run", "--config", str(settings)]
        program = federation.start_program("console", command)
        wait_until(lambda: accepts_connections(port), "the console")
        yield SharedConsole(url, roots, provider, ctl, program.log_path, directory / "state")


def test_sign_in_redirects_to_the_original_page(shared_console: SharedConsole) -> None:
    with shared_console.browser() as browser:
        rejection = browser.get("/nodes/n1?at=")
        assert rejection.status_code == 403
        assert "n1" not in re.sub(r"<[^>]+>", "", rejection.text)
        link = re.search(r'href="(/sign-in[^"]+)"', rejection.text)
        assert link is not None
        begun = browser.get(link[1], follow_redirects=False)
        page = browser.get(f"{begun.headers['location']}&user=alice")
        assert page.url == f"{shared_console.url}/nodes/n1?at="
        assert "Desired and actual" in page.text
        assert "Sign out alice" in page.text


def test_ca_pins_are_saved_in_the_state_directory(shared_console: SharedConsole) -> None:
    with shared_console.browser("alice") as browser:
        assert browser.get("/nodes/n1").status_code == 200
    assert (TOP,) in PinFile(shared_console.state_dir / "roots.pins.json", None).read().domains


def test_session_cookie_is_protected(shared_console: SharedConsole) -> None:
    with shared_console.browser() as browser:
        answer = browser.get(provider_page(browser, "alice"), follow_redirects=False)
        back = answer.headers["location"]
        cookies = browser.get(back, follow_redirects=False).headers.get_list("set-cookie")
        session = next(cookie for cookie in cookies if cookie.startswith("__Host-session="))
        for attribute in ("HttpOnly", "Secure", "SameSite=lax", "Path=/"):
            assert attribute in session
        assert ".eyJ" not in "".join(cookies), "tokens stay in the console"
        assert browser.get(back).status_code == 403, "the answer of the provider is used once"
    assert ".eyJ" not in shared_console.log.read_text()


def test_callback_for_another_browser_is_rejected(shared_console: SharedConsole) -> None:
    with shared_console.browser() as mine, shared_console.browser() as other:
        answer = mine.get(provider_page(mine, "mallory"), follow_redirects=False)
        for _ in range(2):
            rejection = other.get(answer.headers["location"])
            assert "was started in another browser" in rejection.text
            provider_page(other, "alice")
        assert other.get("/").status_code == 403


def test_token_from_another_sign_in_is_rejected(shared_console: SharedConsole, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_console.provider, "nonce", "another")
    with shared_console.browser() as browser:
        assert "nonce does not match this sign-in" in sign_in(browser, "alice").text
        assert browser.get("/").status_code == 403


def test_provider_rejection_is_shown_to_the_user(shared_console: SharedConsole) -> None:
    with shared_console.browser() as browser:
        assert "provider rejected the request: access_denied" in sign_in(browser, "nobody").text


def test_each_users_own_roles_are_enforced(shared_console: SharedConsole) -> None:
    with (
        shared_console.browser("alice") as alice,
        shared_console.browser("bob") as bob,
        shared_console.browser("mallory") as mallory,
    ):
        # Same URL, in this order: no user may get a page that was rendered for another user.
        for browser, status in ((alice, 200), (mallory, 403), (bob, 200), (mallory, 403)):
            page = browser.get("/nodes/n1")
            assert (page.status_code, "Desired and actual" in page.text) == (status, status == 200)
        wait_for_update(mallory, "/nodes/n1", "Permission denied")
        assert mallory.get("/find?q=n1").status_code == 403
        assert "Cannot perform this action" in bob.get(PAUSE, params=ROLLOUT).text
        assert "Cannot perform this action" not in alice.get(PAUSE, params=ROLLOUT).text


def test_cross_site_form_submission_has_no_effect(shared_console: SharedConsole) -> None:
    def written() -> list[str]:
        """Returns Alice's changes according to the audit log."""
        entries = shared_console.ctl("get", "audit", "--outcome", "allowed", "-o", "json").json["entries"]
        records = (entry["record"] for entry in entries)
        return [record["action"] for record in records if record["principal"] == "oidc:alice@corp"]

    with shared_console.browser("alice") as alice, shared_console.browser("bob") as bob:
        form = form_fields(alice.get(PAUSE, params=ROLLOUT))
        for wrong in ("", form_token(bob.get("/"))):
            asked = alice.post(PAUSE, data={**form, "token": wrong})
            assert "Stops starting new node updates" in asked.text
            alice.post("/sign-out", data={"token": wrong})
            assert alice.get("/").status_code == 200
        assert written() == []
        alice.post(PAUSE, data=form)
        assert written() == ["souverix.v1.RolloutService/ControlRollout"]


def test_form_size_is_limited(shared_console: SharedConsole) -> None:
    with shared_console.browser("mallory") as browser:
        for form in ({"reason": "x" * 300_000}, {str(number): "" for number in range(70)}):
            assert browser.post(PAUSE, data=form).status_code == 400
            assert browser.post("/sign-out", data=form).status_code == 400


def test_signing_out_ends_this_session_only(shared_console: SharedConsole) -> None:
    with shared_console.browser("alice") as here, shared_console.browser("alice") as there:
        left = there.post("/sign-out", data={"token": form_token(there.get("/"))})
        assert left.status_code == 403
        assert there.get("/").status_code == 403
        wait_for_update(here, "/", "Fleet state")
        here.post("/sign-out", data={"token": form_token(here.get("/"))})
        assert here.get("/live?page=/").status_code == 403
        assert here.get("/").status_code == 403


def test_a_session_lasts_as_long_as_the_provider_renews_its_token(
    shared_console: SharedConsole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_console.provider, "life_s", 5)
    monkeypatch.setattr(shared_console.provider, "not_renewed", ["bob"])
    with shared_console.browser("alice") as alice, shared_console.browser("bob") as bob:
        wait_until(lambda: bob.get("/").status_code == 403, "the end of the session")
        assert "Sign in" in bob.get("/nodes/n1").text
        assert alice.get("/").status_code == 200


def test_certificate_users_sign_in_through_the_cli(shared_console: SharedConsole) -> None:
    printed = shared_console.ctl("auth", "login", shared_console.url).out.strip()
    with shared_console.browser() as browser, shared_console.browser() as other:
        assert "signed in as <strong>operator</strong>" in browser.get(printed).text
        assert other.post("/enter").status_code == 403, "as if another site had sent a form"
        assert "Sign out operator" in browser.post("/enter").text
        assert "Desired and actual" in browser.get("/nodes/n1").text
        assert "was already used" in other.get(printed).text


def test_sign_in_fails_if_the_controller_rejects_the_token(shared_console: SharedConsole) -> None:
    with shared_console.browser() as browser:
        for headers in ({}, {"Authorization": "Bearer a.b.c"}):
            rejection = browser.post("/hand-over", headers=headers)
            assert rejection.status_code == 403


def test_browser_signs_in_and_sign_out_applies_to_every_open_page(
    shared_console: SharedConsole, browser: Browser
) -> None:
    with browser.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.goto(f"{shared_console.url}/nodes/n1")
        page.get_by_role("link", name="Sign in").click()
        page.locator("[name=user]").fill("alice")
        page.get_by_role("button").click()
        page.wait_for_url(f"{shared_console.url}/nodes/n1")
        # Its first update comes after the session has ended.
        late = context.new_page()
        late.route("**/live*", lambda route: route.abort())
        with late.expect_request("**/live*"):
            late.goto(f"{shared_console.url}/nodes/n1")
        second = context.new_page()
        second.goto(shared_console.url)
        second.get_by_role("button", name="Sign out alice").click()
        second.get_by_role("heading", name="Sign in").wait_for()
        page.get_by_role("heading", name="Sign in").wait_for()
        late.unroute("**/live*")
        late.get_by_role("heading", name="Sign in").wait_for()
