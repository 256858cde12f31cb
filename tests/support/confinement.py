"""Confines a test to its process: gRPC runs in memory, and sockets and subprocesses are blocked."""

import os
import socket
import subprocess
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from typing import Any, NoReturn

import grpc
import pytest

from souverix.dial import attempts, contacts
from tests.support.fakes import memory_channel, memory_tls
from tests.support.fakes.memory_socket import MemorySocket
from tools.lab import layout as local_layout
from tools.lab import processes as local_processes

#: The ways to open a socket or start a process. An audit hook would see them too, but slows down every test.
REFUSED = (
    (os, ("execv", "execve", "fork", "forkpty", "posix_spawn", "posix_spawnp", "system")),
    (socket.socket, ("bind", "connect", "connect_ex")),
    (subprocess.Popen, ("__init__",)),
)
RULE = "a test that opens a socket or starts a process belongs in tests/process"

_refused: list[str] = []


def _refusing(name: str) -> Callable[..., NoReturn]:
    def refuse(*arguments: Any, **_: Any) -> NoReturn:
        _refused.append(f"{name}{arguments[1:]}")
        raise PermissionError(f"{name}: {RULE}")

    return refuse


def _free_port(taken: Collection[int]) -> int:
    """Returns an unused port in memory. No port is returned twice."""
    return next(memory_channel.PORTS)


def _run_inline(work: Callable[[], Any]) -> Future[Any]:
    """Replaces the dialer's threads, which the virtual clock would not wait for."""
    future: Future[Any] = Future()
    try:
        future.set_result(work())
    except Exception as error:  # noqa: BLE001 the future raises it
        future.set_exception(error)
    return future


class _InlineExecutor(Executor):
    """Replaces SQLite's worker threads, so that the order of events does not depend on thread scheduling."""

    def __init__(self, **_: Any) -> None:
        """Ignores the options of a thread pool."""

    def submit(self, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        return _run_inline(lambda: work(*arguments, **options))


def _secure(channel: Callable[..., Any]) -> Callable[..., Any]:
    return lambda target, credentials, options=(): channel(target, options, credentials)


def use_memory_grpc(patch: pytest.MonkeyPatch) -> None:
    """Replaces gRPC's servers, channels and credentials with their in-memory equivalents."""
    patch.setattr(grpc.aio, "server", memory_channel.MemoryServer)
    for api, channel in ((grpc.aio, memory_channel.MemoryChannel), (grpc, memory_channel.BlockingChannel)):
        patch.setattr(api, "insecure_channel", channel)
        patch.setattr(api, "secure_channel", _secure(channel))
    patch.setattr(grpc, "ssl_channel_credentials", memory_tls.Credentials)
    patch.setattr(grpc, "ssl_server_certificate_configuration", memory_tls.server_configuration)
    patch.setattr(grpc, "dynamic_ssl_server_credentials", memory_tls.ServerCredentials)
    patch.setattr(attempts, "_run_in_thread", _run_inline)
    patch.setattr(attempts, "_fetch_chain", lambda route, *_: memory_channel.served_chain(route.target))
    patch.setattr(contacts, "ForwardedSocket", MemorySocket)


@contextmanager
def confined(patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Runs the block without access to sockets and processes. Fails if the block tried to use them, even if it
    handled the error.
    """
    use_memory_grpc(patch)
    for module in (local_processes, local_layout):
        patch.setattr(module, "free_port", _free_port)
    for database in ("controller.eventlog.sqlite_log", "controller.readmodel.store.store"):
        patch.setattr(f"{database}.ThreadPoolExecutor", _InlineExecutor)
    _refused.clear()
    for owner, names in REFUSED:
        for name in names:
            patch.setattr(owner, name, _refusing(name))
    yield
    if _refused:
        pytest.fail(f"{RULE}; this one tried: {', '.join(_refused)}", pytrace=False)
