"""Tests OIDC authentication: token parsing, aborting running RPCs, and excluding tokens from machine streams."""

import asyncio
import logging
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from controller.auth import oidc as module
from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import check_client, get_current_client, identity_scope
from controller.auth.oidc import OidcAuthenticator
from controller.rpc.calls import get_caller
from controller.scheduling.steady_clock import utc_now
from souverix.trust.identity import Kind
from souverix.trust.tokens import ReloadedTokenKeys, TokenRules
from tests.support.clock import Clock
from tests.support.fakes.tokens import AUDIENCE, ISSUER, PROVIDER, Provider

RULES = TokenRules(PROVIDER, ISSUER, AUDIENCE, "sub", "groups", timedelta(seconds=5), timedelta(hours=1))


class Call:
    """A fake gRPC context for a TLS call."""

    def __init__(self, *metadata: tuple[str, str | bytes]) -> None:
        self._metadata = metadata

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"transport_security_type": [b"ssl"]}

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return (("souverix-principal", "user:admin"), *self._metadata)

    def peer(self) -> str:
        return "ipv4:192.0.2.7:4711"

    def time_remaining(self) -> None:
        return None


class Listener:
    """The user authenticator of region-a's controller, with a manual clock."""

    def __init__(self, directory: Path) -> None:
        self.now = utc_now()
        self.provider = Provider()
        self.keys = self.provider.write(directory / "jwks.json")
        self.people = OidcAuthenticator(ReloadedTokenKeys(self.keys), RULES, "region-a", lambda: self.now)

    def token(self, name: str = "alice", **claims: Any) -> str:
        return self.provider.token(name, at=self.now, **claims)

    def rejection_reason(self, *metadata: tuple[str, str | bytes]) -> str:
        with pytest.raises(ClientRejected) as exc_info:
            self.people.authenticate(Call(*metadata))
        return exc_info.value.reason


def authorization_header(token: str, scheme: str = "Bearer") -> tuple[str, str]:
    return "authorization", f"{scheme} {token}"


@pytest.fixture
def listener(tmp_path: Path) -> Listener:
    return Listener(tmp_path)


def test_caller_identity_comes_from_the_token_and_is_scoped_to_the_accepting_domain(listener: Listener) -> None:
    call: Any = Call(authorization_header(listener.token()))
    with identity_scope(listener.people.authenticate(call)):
        caller = get_caller(call)
    assert (caller.principal, caller.issued_by, caller.groups) == ("oidc:alice@corp", "region-a", ("group:noc@corp",))
    assert get_caller(call).principal == "user:anonymous", "unjudged, and still not user:admin"


@pytest.mark.parametrize("scheme", ["bearer", "BEARER"])
def test_authorization_scheme_is_case_insensitive(listener: Listener, scheme: str) -> None:
    assert listener.people.authenticate(Call(authorization_header(listener.token(), scheme)))


def test_anything_but_a_single_token_is_rejected(listener: Listener) -> None:
    good = listener.token()
    assert listener.rejection_reason() == "TOKEN_MISSING"
    for entry in (good, f"Basic {good}", "Bearer", "", "Bearer \u00fc", b"Bearer \xff"):
        assert listener.rejection_reason(("authorization", entry)) == "TOKEN_MALFORMED"
    assert listener.rejection_reason(authorization_header(good), authorization_header(good)) == "TOKEN_MALFORMED"


def test_expired_token_is_validated_again(listener: Listener) -> None:
    token = listener.token()
    first, second = (listener.people.authenticate(Call(authorization_header(token))) for _ in range(2))
    assert first.groups is second.groups
    listener.now += timedelta(minutes=10, seconds=6)
    assert listener.rejection_reason(authorization_header(token)) == "TOKEN_EXPIRED"


def test_token_cannot_substitute_for_a_certificate(listener: Listener) -> None:
    """A token with a matching name is still not a certificate."""
    with identity_scope(listener.people.authenticate(Call(authorization_header(listener.token("n1"))))):
        for ask in (get_current_client, lambda: check_client(Kind.NODE, "n1", "region-a")):
            with pytest.raises(ClientRejected) as exc_info:
                ask()
            assert exc_info.value.reason == "CERTIFICATE_MISSING"


async def test_running_rpc_is_aborted_when_its_token_expires(listener: Listener) -> None:
    bearer = listener.people.authenticate(Call(authorization_header(listener.token())))
    listener.now = bearer.not_after - timedelta(seconds=0.05)
    with pytest.raises(ClientRejected) as exc_info:
        async with listener.people.track(bearer):
            await asyncio.Event().wait()
    assert exc_info.value.reason == "TOKEN_EXPIRED"


async def test_removing_a_key_aborts_only_the_rpcs_that_depend_on_it(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "RELOAD_INTERVAL_S", 0.01)
    caplog.set_level(logging.INFO)
    old = listener.people.authenticate(Call(authorization_header(listener.token())))
    listener.provider.add("k2", Provider().keys["k1"][0], "ES256")
    listener.provider.write(listener.keys)
    following = asyncio.create_task(listener.people.run())
    async with asyncio.timeout(60):
        while "reloaded the OIDC signing keys" not in caplog.text:  # noqa: ASYNC110 a log has no event
            await asyncio.sleep(0.01)
    new = listener.people.authenticate(Call(authorization_header(listener.token(key_id="k2"))))
    with pytest.raises(ClientRejected) as exc_info:  # noqa: PT012 what happens meanwhile ends it
        async with listener.people.track(new), listener.people.track(old):
            del listener.provider.keys["k1"]
            listener.provider.write(listener.keys)
            await asyncio.Event().wait()
    assert exc_info.value.reason == "TOKEN_KEY_UNKNOWN"
    async with listener.people.track(new):
        await Clock.running().advance(seconds=1)
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)


async def test_invalid_file_is_ignored_and_reported_once(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "RELOAD_INTERVAL_S", 0.01)
    listener.keys.write_bytes(b"torn")
    following = asyncio.create_task(listener.people.run())
    async with asyncio.timeout(60):
        while "failed to reload the OIDC signing keys" not in caplog.text:  # noqa: ASYNC110 as above
            await asyncio.sleep(0.01)
    await Clock.running().advance(seconds=1)
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
    assert caplog.text.count("failed to reload the OIDC signing keys") == 1
    assert listener.people.authenticate(Call(authorization_header(listener.token())))
