"""Keeps a test within its process: gRPC runs in memory, and sockets and processes are refused."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import grpc
import pytest

from tests import memory_channel
from tools.lab import layout as local_layout
from tools.lab import processes as local_processes

#: The ways to open a socket or start a process. An audit hook would see them too, but slows down every test.
REFUSED = (
    (os, ("execv", "execve", "fork", "forkpty", "posix_spawn", "posix_spawnp", "system")),
    (socket.socket, ("bind", "connect", "connect_ex")),
    (subprocess.Popen, ("__init__",)),
)
RULE = "a test that opens a socket or starts a process takes the fixture `outside`"

_refused: list[str] = []


def _refusing(name: str) -> Callable[..., NoReturn]:
    def refuse(*arguments: Any, **_: Any) -> NoReturn:
        _refused.append(f"{name}{arguments[1:]}")
        raise PermissionError(f"{name}: {RULE}")

    return refuse


def _free_port(taken: Collection[int]) -> int:
    """Returns an unused port in memory. No port is returned twice."""
    return next(memory_channel.PORTS)


def _no_tls(*_: Any, **__: Any) -> Any:
    _refused.append("TLS")
    raise PermissionError(f"gRPC in memory has no TLS: {RULE}")


@contextmanager
def confined(patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Runs the block without access to sockets and processes. Fails if the block tried to use them, even if it
    handled the error.
    """
    patch.setattr(grpc.aio, "server", memory_channel.MemoryServer)
    patch.setattr(grpc.aio, "insecure_channel", memory_channel.MemoryChannel)
    patch.setattr(grpc, "insecure_channel", memory_channel.BlockingChannel)
    for place in (grpc.aio, grpc):
        patch.setattr(place, "secure_channel", _no_tls)
    patch.setattr(memory_channel.MemoryServer, "add_secure_port", _no_tls)
    for module in (local_processes, local_layout):
        patch.setattr(module, "free_port", _free_port)
    _refused.clear()
    for owner, names in REFUSED:
        for name in names:
            patch.setattr(owner, name, _refusing(name))
    yield
    if _refused:
        pytest.fail(f"{RULE}; this one tried: {', '.join(_refused)}", pytrace=False)
