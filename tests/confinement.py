"""Keeps a test within its process: gRPC runs in memory, and sockets and processes are refused."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest

from tests import memory_channel
from tools.lab import layout as local_layout
from tools.lab import processes as local_processes

#: Audit events of Python: https://docs.python.org/3/library/audit_events.html
REFUSED = frozenset(
    {
        "os.exec",
        "os.fork",
        "os.forkpty",
        "os.posix_spawn",
        "os.system",
        "socket.bind",
        "socket.connect",
        "subprocess.Popen",
    }
)
RULE = "a test that opens a socket or starts a process takes the fixture `outside`"

_is_confined = False
_refused: list[str] = []


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if _is_confined and event in REFUSED:
        _refused.append(f"{event}{arguments}")
        raise PermissionError(f"{event}: {RULE}")


# An audit hook cannot be removed, so it is installed once.
sys.addaudithook(_audit)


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
    global _is_confined
    patch.setattr(grpc.aio, "server", memory_channel.MemoryServer)
    patch.setattr(grpc.aio, "insecure_channel", memory_channel.MemoryChannel)
    patch.setattr(grpc, "insecure_channel", memory_channel.BlockingChannel)
    for place in (grpc.aio, grpc):
        patch.setattr(place, "secure_channel", _no_tls)
    patch.setattr(memory_channel.MemoryServer, "add_secure_port", _no_tls)
    for module in (local_processes, local_layout):
        patch.setattr(module, "free_port", _free_port)
    _refused.clear()
    _is_confined = True
    try:
        yield
    finally:
        _is_confined = False
    if _refused:
        pytest.fail(f"{RULE}; this one tried: {', '.join(_refused)}", pytrace=False)
