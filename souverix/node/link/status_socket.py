"""A running agent tells `status` and `doctor` how its link stands, and which file has its key.

A file would be wrong when the agent hangs or the disk is full, and would be written at every attempt. So this is a
socket in Linux's abstract namespace, named after the state directory. It has no permissions: both ends check the user.
"""

from __future__ import annotations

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

#: Time limit for the answer, in seconds.
ANSWER_TIMEOUT_S = 10.0

#: Longest message, in characters. It can quote a controller or a relay.
MAX_MESSAGE_LENGTH = 2048

#: `struct ucred`: process, user and group.
_CREDENTIALS = struct.Struct("iII")


@contextlib.asynccontextmanager
async def telling_status(
    state_dir: Path, status: Callable[[], LinkStatus], key_file: Path | None
) -> AsyncIterator[None]:
    """Answers within the block. If another process has taken the name, the agent runs without."""

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if _user_of(writer.get_extra_info("socket")) in (0, os.geteuid()):
            is_in_order, message = status()
            fields = {
                "is_in_order": is_in_order,
                "message": message[:MAX_MESSAGE_LENGTH],
                "key_file": key_file and str(key_file.absolute()),
            }
            writer.write(json.dumps(fields).encode() + b"\n")
        writer.close()

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            stack.callback((await asyncio.start_unix_server(answer, _name(state_dir))).close)
        yield


def ask_agent(state_dir: Path) -> LinkStatus | None:
    """Returns what the agent of a state directory says. None: it gives no answer."""
    answer = _ask(state_dir)
    return LinkStatus(answer["is_in_order"], answer["message"]) if answer else None


def ask_key_file(state_dir: Path) -> Path | None:
    """Returns the file with the key of the agent's certificate. None: it has none, or gives no answer."""
    key_file = _ask(state_dir).get("key_file")
    return Path(key_file) if key_file else None


def _ask(state_dir: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(ANSWER_TIMEOUT_S)
        connection.connect(_name(state_dir))
        if _user_of(connection) in (0, state_dir.stat().st_uid):
            with connection.makefile("rb") as answer:
                return dict(json.loads(answer.readline()))
    return {}


def _name(state_dir: Path) -> str:
    found = state_dir.stat()
    return f"\0souverix-node/{found.st_dev}/{found.st_ino}"


def _user_of(connection: Any) -> int:
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(raw)[1])
