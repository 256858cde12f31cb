"""The Unix socket through which local programs send events to the agent.

A client sends each event as one line of JSON. The agent replies with one line: "ok" once the event is durable, or
"error: " followed by the reason. A rejected event does not affect other events. docs/use/commands.md describes the
fields.
"""

import asyncio
import contextlib
import json
import os
import socket

from google.protobuf.json_format import ParseError

from souverix.node.errors import EventNotAccepted, EventRejected, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.work.local_events import ERROR, INFO, WARNING, LocalEvents
from souverix.protojson import parse_message
from souverix.tasks import spawn
from souverix.v1 import observation_pb2

DEFAULT_SOCKET = "/run/souverix-node/events.sock"
"""The path that clients connect to by default, and that the agent's systemd unit configures."""

SEVERITIES = {"info": INFO, "warning": WARNING, "error": ERROR}

MAX_LINE_BYTES = 64 * 1024
"""Maximum line length, enough for the largest event with every character escaped."""

MAX_CONNECTIONS = 64
"""Maximum number of concurrent connections, so that clients cannot exhaust the agent's file descriptors."""

MAX_IDLE_S = 60.0
"""Idle timeout, so that abandoned connections do not use up the connection limit."""

REJECTION_DELAY_S = 0.1
"""Delay before an error response, to slow down clients that send in a tight loop."""

RESPONSE_TIMEOUT_S = 10.0
"""How long a client waits for the response, which the agent sends once the event is on disk."""


async def serve_events(path: str, events: LocalEvents, stop: asyncio.Event) -> None:
    """Accepts events on the socket until `stop` is set. If the socket cannot be opened, logs the error and returns.

    Any user with access to the socket's directory can send events.
    """
    log = EventLog()
    open_connections: set[asyncio.Task[None]] = set()

    def accept_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(open_connections) >= MAX_CONNECTIONS:
            writer.write(b"error: too many programs are connected; try again later\n")
            writer.close()
            return
        task = spawn(_serve_connection(reader, writer, events), on_failure=None)
        open_connections.add(task)
        task.add_done_callback(open_connections.discard)
        task.add_done_callback(lambda _: writer.close())

    try:
        server = await asyncio.start_unix_server(accept_connection, path, limit=MAX_LINE_BYTES)
        os.chmod(path, 0o666)  # noqa: S103 the directory decides who may connect
    except OSError as error:
        log.error("event_socket_unusable", path=path, cause=error)
        return
    await stop.wait()
    server.close()
    for task in open_connections:
        task.cancel()
    await asyncio.gather(*open_connections, return_exceptions=True)


async def _serve_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, events: LocalEvents) -> None:
    """Serves one connection until it is closed, times out or sends an oversized line."""
    try:
        while True:
            async with asyncio.timeout(MAX_IDLE_S):
                await writer.drain()  # Blocks if the client does not read its responses.
                line = await reader.readline()
            if not line:
                return
            try:
                events.submit(_parse_event(line))
                response = "ok"
            except (EventRejected, StateUnavailable) as error:
                response = f"error: {' '.join(str(error).split())}"
                await asyncio.sleep(REJECTION_DELAY_S)
            writer.write(f"{response}\n".encode())
    except ValueError:
        writer.write(f"error: a line must not exceed {MAX_LINE_BYTES} bytes\n".encode())
    except TimeoutError, ConnectionError:
        # Abort instead of closing, because unread responses would keep the file descriptor open.
        writer.transport.abort()


def _parse_event(line: bytes) -> observation_pb2.LocalEvent:
    """Parses an event from a JSON line. Raises EventRejected."""
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise EventRejected("the line is not valid JSON") from error
    if not isinstance(fields, dict):
        raise EventRejected("an event must be a JSON object")
    severity = SEVERITIES.get(str(fields.pop("severity", "info")))
    if severity is None:
        raise EventRejected(f"severity must be one of {', '.join(SEVERITIES)}")
    try:
        event = parse_message(fields, observation_pb2.LocalEvent(severity=severity))
    except (ParseError, ValueError) as error:
        raise EventRejected(str(error)) from error
    if event.HasField("event_time"):
        raise EventRejected("event_time must not be set; the agent assigns it")
    return event


def send_event(path: str, **fields: object) -> None:
    """Sends an event to the agent that listens on the socket. Raises `EventNotAccepted`."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(RESPONSE_TIMEOUT_S)
            connection.connect(path)
            with contextlib.suppress(
                BrokenPipeError
            ):  # If the agent closed the connection early, its response explains why.
                connection.sendall(json.dumps(fields).encode() + b"\n")
            response = connection.makefile(encoding="utf-8").readline().strip()
    except OSError as error:
        raise EventNotAccepted(
            f"failed to reach the agent at {path}: {error.strerror or error}; --socket must match the "
            "agent's --event-socket"
        ) from error
    if response != "ok":
        raise EventNotAccepted(response.removeprefix("error: ") or "the agent closed the connection without responding")
