"""The Unix socket on which programs of the node send events to the agent.

A program sends an event as one line of JSON. The agent answers each with one line: "ok" once the event is durable, or
"error: " and the reason. An event that is refused does not affect others. docs/use/commands.md describes the
fields.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket

from google.protobuf.json_format import ParseDict, ParseError

from souverix.node.errors import EventNotAccepted, EventRefused, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.work.local_events import ERROR, INFO, WARNING, LocalEvents
from souverix.tasks import spawn
from souverix.v1 import observation_pb2

DEFAULT_SOCKET = "/run/souverix-node/events.sock"
"""Where programs look for the agent. The systemd unit makes the agent listen there."""

SEVERITIES = {"info": INFO, "warning": WARNING, "error": ERROR}

MAX_LINE_BYTES = 64 * 1024
"""Longest line: the largest event in JSON, with every character escaped."""

MAX_CONNECTIONS = 64
"""Most connections at a time, so that programs cannot use up the agent's file descriptors."""

MAX_IDLE_S = 60.0
"""A connection without an event for this time is closed, so that a forgotten one does not keep others out."""

REFUSAL_PAUSE_S = 0.1
"""Pause before an error is answered. It slows down a program that sends events in a loop."""

ANSWER_TIMEOUT_S = 10.0
"""How long a program waits for the answer. The agent answers as soon as its disk has the event."""


async def serve_events(path: str, events: LocalEvents, stop: asyncio.Event) -> None:
    """Take events on the socket until `stop` is set. If it cannot be opened, log that and go on without it.

    Everybody who may enter the socket's directory may send events.
    """
    log = EventLog()
    open_connections: set[asyncio.Task[None]] = set()

    def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(open_connections) >= MAX_CONNECTIONS:
            writer.write(b"error: too many programs are connected; try again later\n")
            writer.close()
            return
        task = spawn(_serve_connection(reader, writer, events), on_failure=None)
        open_connections.add(task)
        task.add_done_callback(open_connections.discard)
        task.add_done_callback(lambda _: writer.close())

    try:
        server = await asyncio.start_unix_server(connected, path, limit=MAX_LINE_BYTES)
        os.chmod(path, 0o666)  # noqa: S103 the directory decides who may connect
    except OSError as error:
        log.error("event_socket_unusable", path=path, cause=error)
        return
    await stop.wait()
    server.close()
    for task in open_connections:
        task.cancel()
    await asyncio.gather(*open_connections, return_exceptions=True)


async def _serve_connection(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, events: LocalEvents
) -> None:
    """Answers the events of one connection until it is closed, idle, or sends a line that is too long."""
    try:
        while True:
            async with asyncio.timeout(MAX_IDLE_S):
                await writer.drain()  # The program may not read its answers.
                line = await reader.readline()
            if not line:
                return
            try:
                events.submit(_event(line))
                answer = "ok"
            except (EventRefused, StateUnavailable) as error:
                answer = f"error: {' '.join(str(error).split())}"
                await asyncio.sleep(REFUSAL_PAUSE_S)
            writer.write(f"{answer}\n".encode())
    except ValueError:
        writer.write(f"error: a line has at most {MAX_LINE_BYTES} bytes\n".encode())
    except (TimeoutError, ConnectionError):
        # Not only closed: answers that nobody reads would keep its file descriptor.
        writer.transport.abort()


def _event(line: bytes) -> observation_pb2.LocalEvent:
    """Reads an event from a line. Raises EventRefused."""
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise EventRefused("this line is not JSON") from error
    if not isinstance(fields, dict):
        raise EventRefused("an event is a JSON object")
    severity = SEVERITIES.get(str(fields.pop("severity", "info")))
    if severity is None:
        raise EventRefused(f"severity must be one of {', '.join(SEVERITIES)}")
    try:
        event = ParseDict(fields, observation_pb2.LocalEvent(severity=severity))
    except (ParseError, ValueError) as error:
        raise EventRefused(str(error)) from error
    if event.HasField("event_time"):
        raise EventRefused("the agent sets the time of an event")
    return event


def send_event(path: str, **fields: object) -> None:
    """Sends an event to the agent that listens on the socket. Raises `EventNotAccepted`."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ANSWER_TIMEOUT_S)
            connection.connect(path)
            with contextlib.suppress(
                BrokenPipeError
            ):  # Refused before it was read: the answer says why.
                connection.sendall(json.dumps(fields).encode() + b"\n")
            answer = connection.makefile(encoding="utf-8").readline().strip()
    except OSError as error:
        raise EventNotAccepted(
            f"no agent answers at {path}: {error.strerror or error}; --socket must be the agent's --event-socket"
        ) from error
    if answer != "ok":
        raise EventNotAccepted(
            answer.removeprefix("error: ") or "the agent stopped before it answered"
        )
