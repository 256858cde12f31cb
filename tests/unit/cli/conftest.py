"""Scripted controller fixtures for the CLI tests."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import grpc
import pytest

from tests.unit.cli.scripted import ScriptedController

Serve = Callable[[ScriptedController], Awaitable[str]]


@pytest.fixture(autouse=True)
def _own_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in (
        "SOUVERIX_SERVER",
        "SOUVERIX_CONTEXT",
        "SOUVERIX_PRINCIPAL",
        "SOUVERIX_TLS",
        "SOUVERIX_TOKEN_FILE",
        "NO_COLOR",
        "FORCE_COLOR",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(tmp_path / "contexts.toml"))
    # Completion joins a thread in real time, which must not time out on a busy machine.
    monkeypatch.setattr("souverix.cli.completion.MAX_WAIT_S", 60.0)


@pytest.fixture
async def serve() -> AsyncIterator[Serve]:
    """Starts a scripted controller for the duration of the test, and returns its address."""
    servers: list[grpc.aio.Server] = []

    async def start(controller: ScriptedController) -> str:
        servers.append(await controller.start())
        return controller.address

    yield start
    for server in servers:
        await server.stop(grace=0)


@pytest.fixture
def controller() -> ScriptedController:
    """A controller with nothing scripted yet."""
    return ScriptedController()
