"""The socket through which `status` and `doctor` query a running agent's link status and key file.

A status file would go stale if the agent hung or the disk filled up, and would need a write for every connection
attempt. The socket is in Linux's abstract namespace and is named after the state directory. Abstract sockets have no
permissions, so both ends check the peer's UID.
"""

import asyncio
import contextlib
import json
import os
import socket
import struct
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from souverix.node.link.link_status import LinkStatus

#: Response timeout in seconds.
RESPONSE_TIMEOUT_S = 10.0

#: Maximum message length in characters. The message can contain text from a controller or relay.
MAX_MESSAGE_LENGTH = 2048

#: `struct ucred`: PID, UID and GID.
_CREDENTIALS = struct.Struct("iII")


@contextlib.asynccontextmanager
async def serve_status(state_dir: Path, status: Callable[[], LinkStatus], key_file: Path | None) -> AsyncIterator[None]:
    """Serves status queries for the duration of the block. Does nothing if the socket name is already in use."""

    def respond(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if _get_peer_uid(writer.get_extra_info("socket")) in (0, os.geteuid()):
            is_healthy, message = status()
            fields = {
                "is_healthy": is_healthy,
                "message": message[:MAX_MESSAGE_LENGTH],
                "key_file": key_file and str(key_file.absolute()),
            }
            writer.write(json.dumps(fields).encode() + b"\n")
        writer.close()

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            stack.callback((await asyncio.start_unix_server(respond, _socket_name(state_dir))).close)
        yield


def query_link_status(state_dir: Path) -> LinkStatus | None:
    """Returns the link status of the agent that uses `state_dir`, or None if it does not respond."""
    response = _query(state_dir)
    return LinkStatus(response["is_healthy"], response["message"]) if response else None


def query_key_file(state_dir: Path) -> Path | None:
    """Returns the path of the running agent's TLS key file, or None if it has none or does not respond."""
    key_file = _query(state_dir).get("key_file")
    return Path(key_file) if key_file else None


def _query(state_dir: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(RESPONSE_TIMEOUT_S)
        connection.connect(_socket_name(state_dir))
        if _get_peer_uid(connection) in (0, state_dir.stat().st_uid):
            with connection.makefile("rb") as response:
                return dict(json.loads(response.readline()))
    return {}


def _socket_name(state_dir: Path) -> str:
    dir_stat = state_dir.stat()
    return f"\0souverix-node/{dir_stat.st_dev}/{dir_stat.st_ino}"


def _get_peer_uid(connection: Any) -> int:
    packed_credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(packed_credentials)[1])
