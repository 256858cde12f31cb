"""A controller fetches its OIDC provider's keys, and uses a cached copy while it is disconnected."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from controller.auth.active_calls import ClientRejected
from controller.auth.oidc import OidcAuthenticator
from controller.auth.provider_keys import FETCH_INTERVAL_S, MIN_PAUSE_S, FetchedKeys
from controller.features.attention.probes.credentials import check_provider_keys
from controller.fleet.attention.rules import Severity
from controller.scheduling.tasks import cancel_and_wait
from souverix.trust.tokens import MAX_KEYS_BYTES, ReloadedTokenKeys, TokenRules
from tests.process.oidc_provider import OidcProvider
from tests.support.builders.certificates import CertificateTree
from tests.support.clock import Clock
from tests.support.fakes.tokens import AUDIENCE, PROVIDER
from tools.lab.waiting import until


class OidcHarness:
    """A controller that authenticates an OIDC provider's tokens."""

    def __init__(self, provider: OidcProvider, keys: FetchedKeys | ReloadedTokenKeys) -> None:
        self.provider = provider
        rules = TokenRules(PROVIDER, provider.issuer, AUDIENCE, "sub", "", timedelta(), timedelta(hours=1))
        self.people = OidcAuthenticator(keys, rules, "region-a")

    def answer(self, key_id: str = "k1") -> grpc.StatusCode:
        token = self.provider.keys.token("alice", iss=self.provider.issuer, key_id=key_id)
        try:
            self.people.authenticate_token(token)
        except ClientRejected as refused:
            return refused.code
        return grpc.StatusCode.OK

    def accepts(self, key_id: str = "k1") -> bool:
        return self.answer(key_id) is grpc.StatusCode.OK

    def items(self) -> list[tuple[Severity, str]]:
        [signal] = self.people.signals()
        return [(key.severity, key.message) for key in check_provider_keys(signal, "c", "d", 0)]


@contextlib.asynccontextmanager
async def run_oidc_harness(provider: OidcProvider, data_dir: Path, ca: str = "") -> AsyncIterator[OidcHarness]:
    site = OidcHarness(provider, FetchedKeys(provider.issuer, ca, data_dir))
    task = asyncio.create_task(site.people.run())
    try:
        yield site
    finally:
        await cancel_and_wait(task)


@pytest.fixture
def provider() -> Iterator[OidcProvider]:
    with OidcProvider("", {}) as started:
        yield started


def add_key(provider: OidcProvider, key_id: str) -> None:
    provider.keys.add(key_id, ec.generate_private_key(ec.SECP256R1()), "ES256")


async def test_unknown_key_triggers_a_fetch_and_a_retryable_error(
    provider: OidcProvider, tmp_path: Path, clock: Clock
) -> None:
    async with run_oidc_harness(provider, tmp_path) as site:
        await until(lambda: site.accepts() and list(tmp_path.glob("oidc-*")), "the first keys")
        await clock.advance(seconds=MIN_PAUSE_S + 1)
        add_key(provider, "k2")
        assert site.answer("k2") is grpc.StatusCode.UNAVAILABLE
        await until(lambda: site.accepts("k2"), "the new key")
        assert not site.items()


async def test_fetches_for_unknown_keys_are_rate_limited(provider: OidcProvider, tmp_path: Path) -> None:
    async with run_oidc_harness(provider, tmp_path) as site:
        await until(site.accepts, "the first keys")
        add_key(provider, "k2")
        await until(lambda: site.answer("k2") is grpc.StatusCode.UNAUTHENTICATED, "the refusal")
        for _ in range(20):
            assert site.answer("k2") is grpc.StatusCode.UNAUTHENTICATED
            await asyncio.sleep(0)
        assert not site.items()


async def test_withdrawn_key_is_dropped_automatically(provider: OidcProvider, tmp_path: Path, clock: Clock) -> None:
    add_key(provider, "k2")
    async with run_oidc_harness(provider, tmp_path) as site:
        await until(lambda: list(tmp_path.glob("oidc-*")), "the first keys")
        token = provider.keys.token("alice", iss=provider.issuer, lifetime=timedelta(hours=1))
        assert site.people.authenticate_token(token)
        del provider.keys.keys["k1"]
        await clock.advance(seconds=FETCH_INTERVAL_S - 5)
        clock.block(seconds=6)

        def is_refused() -> bool:
            with contextlib.suppress(ClientRejected):
                return not site.people.authenticate_token(token)
            return True

        await until(is_refused, "the end of the key")


async def test_site_that_starts_offline_uses_cached_keys_and_reports_it(tmp_path: Path) -> None:
    with OidcProvider("", {}) as provider:
        async with run_oidc_harness(provider, tmp_path):
            await until(lambda: list(tmp_path.glob("oidc-*")), "the copy")

    async with run_oidc_harness(provider, tmp_path) as site:
        assert site.accepts()
        [(severity, message)] = await until(site.items, "the item")
        assert severity is Severity.LOW
        assert "cannot be fetched, and the cached keys remain in use" in message
        add_key(provider, "k2")
        assert site.answer("k2") is grpc.StatusCode.UNAUTHENTICATED
        assert site.items()[0][0] is Severity.HIGH
    assert not FetchedKeys("https://another.example", "", tmp_path).current


@pytest.mark.parametrize(
    ("changes", "expected_text"),
    [
        ({"issuer": "https://another.example"}, "does not match access.oidc.issuer"),
        ({"jwks_uri": "http://192.0.2.1/keys"}, "does not use TLS"),
        ({"jwks_uri": "https://127.0.0.1:99999/keys"}, "invalid port"),
        ({"filler": "x" * MAX_KEYS_BYTES}, "exceeds"),
    ],
)
async def test_keys_from_an_untrusted_response_are_ignored(
    provider: OidcProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, str], expected_text: str
) -> None:
    description = provider.description() | changes
    monkeypatch.setattr(provider, "description", lambda: description)
    async with run_oidc_harness(provider, tmp_path) as site:
        [(severity, message)] = await until(site.items, "the item")
        assert severity is Severity.HIGH
        assert expected_text in message
        assert not site.accepts()


async def test_unusable_proxy_only_raises_an_attention_item(
    provider: OidcProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "ftp://gate.invalid")
    monkeypatch.setenv("no_proxy", "")
    async with run_oidc_harness(provider, tmp_path) as site:
        [(_, message)] = await until(site.items, "the item")
        assert "cannot be fetched" in message


@pytest.mark.parametrize("variable", ["all_proxy", "http_proxy"])
async def test_a_socks_proxy_is_ignored(
    provider: OidcProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "socks5://gate.invalid")
    monkeypatch.setenv("no_proxy", "")
    async with run_oidc_harness(provider, tmp_path) as site:
        await until(site.accepts, "the keys")


async def test_private_ca_is_trusted_only_if_configured(tmp_path: Path, certificate_tree: CertificateTree) -> None:
    files = certificate_tree.controller("global")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate)
    with OidcProvider("", {}, tls=tls) as provider:
        async with run_oidc_harness(provider, tmp_path) as site:
            assert "CERTIFICATE_VERIFY_FAILED" in (await until(site.items, "the item"))[0][1]
        async with run_oidc_harness(provider, tmp_path, str(files.roots)) as site:
            await until(site.accepts, "the keys")


async def test_host_proxy_settings_are_used(
    provider: OidcProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The provider also answers requests for a whole URL, as a proxy does.
    monkeypatch.setenv("http_proxy", provider.issuer)
    monkeypatch.setenv("no_proxy", "none.example")
    provider.issuer = "http://127.0.0.2:9"
    async with run_oidc_harness(provider, tmp_path) as site:
        await until(site.accepts, "the keys")


def test_key_file_is_reported_when_tokens_use_an_unknown_key(provider: OidcProvider, tmp_path: Path) -> None:
    site = OidcHarness(provider, ReloadedTokenKeys(provider.keys.write(tmp_path / "jwks.json")))
    assert site.accepts()
    assert not site.items()
    add_key(provider, "k2")
    assert site.answer("k2") is grpc.StatusCode.UNAUTHENTICATED
    assert "not in access.oidc.jwks" in site.items()[0][1]
