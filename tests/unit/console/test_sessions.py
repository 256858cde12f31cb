"""User sessions and token selection in a shared console."""

import asyncio
import time

import httpx
import pytest

from souverix.client import ClientError, Context
from souverix.console import sessions
from souverix.console.app import Renderer
from souverix.console.bundles.imports import Import
from souverix.console.oidc import OidcClient, UserTokens
from souverix.console.sessions import SessionStore


def signed_in(person: str, token: str = "", life_s: float = 600) -> UserTokens:
    return UserTokens(token, "", person, person, time.time() + life_s)


@pytest.fixture
def open_sessions() -> SessionStore:
    return SessionStore(None, Context(server="127.0.0.1:1"), Renderer(), session_s=3600)


async def test_each_user_has_a_separate_console(open_sessions: SessionStore) -> None:
    keys = [await open_sessions.create(signed_in(person)) for person in ("alice", "alice", "bob")]
    hers, hers_too, his = [await open_sessions.get_console(key) for key in keys]
    assert hers is hers_too
    assert his is not hers


async def test_console_uses_the_newest_token_among_active_sessions(open_sessions: SessionStore) -> None:
    await open_sessions.create(signed_in("alice", "a.b.old"))
    newer = await open_sessions.create(signed_in("alice", "a.b.new", life_s=700))
    console = await open_sessions.get_console(newer)
    assert console is not None
    assert ("authorization", "Bearer a.b.new") in console.client.context.metadata()
    await open_sessions.end(newer)
    assert ("authorization", "Bearer a.b.old") in console.client.context.metadata()
    await open_sessions.close()
    assert "authorization" not in dict(console.client.context.metadata())


async def test_ending_a_session_discards_only_its_own_bundle_files(open_sessions: SessionStore) -> None:
    ended, other = [await open_sessions.create(signed_in("alice")) for _ in range(2)]
    console = await open_sessions.get_console(ended)
    assert console is not None
    uploads = {key: Import(console.client, may_pause=False) for key in (ended, other)}
    for key, upload in uploads.items():
        console.transfers.add(key, upload)

    await open_sessions.end(ended)

    assert console.transfers.list_session(ended) == []
    assert console.transfers.list_session(other) == [uploads[other]]
    with pytest.raises(ClientError, match="discarded"):
        await uploads[ended].spool.append(b"late")


async def test_oldest_session_is_evicted_at_the_limit(
    open_sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    keys = [await open_sessions.create(signed_in(person)) for person in ("alice", "bob", "carol")]
    assert [await open_sessions.get_console(key) is not None for key in keys] == [False, True, True]


async def test_one_user_cannot_sign_out_other_users(
    open_sessions: SessionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS_PER_USER", 2)
    people = ("alice", "mallory", "mallory", "mallory")
    keys = [await open_sessions.create(signed_in(person)) for person in people]
    found = [await open_sessions.get_console(key) is not None for key in keys]
    assert found == [True, False, True, True]


async def test_requests_do_not_wait_for_the_provider_while_the_token_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    answer: asyncio.Future[UserTokens] = asyncio.get_running_loop().create_future()
    asked = []

    async def renew(_: OidcClient, tokens: UserTokens) -> UserTokens:
        asked.append(tokens.token)
        return await answer

    monkeypatch.setattr(OidcClient, "renew", renew)
    async with httpx.AsyncClient() as http:
        provider = OidcClient(http, "http://127.0.0.1:1", "console", "", "")
        open_sessions = SessionStore(provider, Context(server="127.0.0.1:1"), Renderer(), 3600)
        old = signed_in("alice", "a.b.old")._replace(refresh_token="again")
        key = await open_sessions.create(old)
        later_s = time.time() + 500
        monkeypatch.setattr(time, "time", lambda: later_s)
        for _ in range(3):
            console = await open_sessions.get_console(key)
            await asyncio.sleep(0)
        assert console is not None
        assert asked == ["a.b.old"], "a provider may accept a refresh token only once"
        answer.set_result(signed_in("alice", "a.b.new"))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert ("authorization", "Bearer a.b.new") in console.client.context.metadata()
        await open_sessions.close()
