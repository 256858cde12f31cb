"""The page that follows a node's log.

The console keeps the tunnel open and buffers the log's tail, which the page polls like any other live content. The
browser therefore needs no streaming connection or extra script. All of a user's tabs for a log share one tunnel.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

from souverix.cli.output.output import escape_unprintable
from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.forms.action import get_denial_reason
from souverix.console.view import PageView
from souverix.formatting import format_size
from souverix.tasks import first_done, spawn
from souverix.tunnels.endpoint import Endpoint, LocalIO
from souverix.tunnels.frames import TunnelError
from souverix.v1 import node_pb2
from souverix.v1.tunnel_pb2 import LogQuery, ReadLogsRequest, TunnelFrame

#: Number of existing lines to request when a log is opened.
TAIL_LINES = 200

#: Size of the buffered tail. It is small because the whole page is resent on every change.
MAX_SHOWN_BYTES = 64 * 1024

#: Maximum bytes read per tunnel, so that a forgotten tab cannot exhaust the data allowance of a metered link.
MAX_READ_BYTES = 16 * 1024 * 1024

#: Maximum number of logs that a user can follow concurrently. This is half of a node's tunnel limit.
MAX_LOGS = 8

#: A log is closed if no page has polled it for this long. An open page polls about once a second.
IDLE_S = 10.0

#: How long the initial page load waits for the first lines, which never arrive if the log is empty.
FIRST_LINES_S = 2.0


class _LogTunnel:
    """Sends and receives tunnel frames over a `ReadLogs` stream."""

    def __init__(self, client: AsyncClient, first_request: ReadLogsRequest) -> None:
        self._first_request = first_request
        self._outgoing = asyncio.Queue[TunnelFrame | None]()
        self._replies = client.stream(self._requests)
        self._unread: list[TunnelFrame] = []
        self.is_open = False

    async def run(self, local: LocalIO) -> None:
        try:
            # Send no frames until the node responds, because the client may still fail over to another replica.
            self._unread.append(await self.receive())
            self.is_open = True
            await Endpoint(self, local).run()
        finally:
            # Otherwise, gRPC keeps waiting for requests after the RPC is rejected.
            self._outgoing.put_nowait(None)
            await self._replies.aclose()

    async def receive(self) -> TunnelFrame:
        if self._unread:
            return self._unread.pop()
        reply = await anext(self._replies, None)
        if reply is None:
            raise TunnelError("the node closed the log stream")
        return reply.frame

    async def send(self, frame: TunnelFrame) -> None:
        self._outgoing.put_nowait(frame)

    async def _requests(self) -> AsyncIterator[ReadLogsRequest]:
        """Yields one attempt's requests. Each attempt has its own queue, so an abandoned RPC cannot consume frames."""
        self._outgoing.put_nowait(None)
        outgoing = self._outgoing = asyncio.Queue()
        yield self._first_request
        while frame := await outgoing.get():
            yield ReadLogsRequest(frame=frame)


class FollowedLog:
    """Follows a log and buffers its tail for as long as a page polls it."""

    def __init__(self, client: AsyncClient, node: str, name: str) -> None:
        self.id = secrets.token_hex(4)
        #: Why the log stream ended, or empty while it is open.
        self.end_reason = ""
        self._tail, self._read_bytes = b"", 0
        self._polled, self._has_response = asyncio.Event(), asyncio.Event()
        query = LogQuery(component=name, follow=True, tail_lines=TAIL_LINES)
        self.tunnel = _LogTunnel(client, ReadLogsRequest(node=node, logs=query))
        self.task = spawn(first_done(self._read(), self._wait_until_idle()), on_failure=None)

    async def text(self) -> str:
        """Returns the buffered lines with control characters escaped, and resets the idle timeout."""
        self._polled.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_response.wait(), FIRST_LINES_S)
        self._has_response.set()
        lines = self._tail.decode(errors="backslashreplace").removesuffix("\n").split("\n")
        if self._read_bytes > MAX_SHOWN_BYTES:
            lines[0] = f"…{lines[0]}"
        return "\n".join(escape_unprintable(line.expandtabs()) for line in lines)

    async def _read(self) -> None:
        try:
            await self.tunnel.run(LocalIO(lambda: asyncio.sleep(0, b""), self._append))
            self.end_reason = "the node closed the log stream"
        except ClientError as error:
            self.end_reason = error.message
        except TunnelError as error:
            self.end_reason = str(error)
        self._has_response.set()
        # Keep showing the error instead of retrying, because every attempt adds an audit log entry.
        await asyncio.Event().wait()

    async def _append(self, data: bytes) -> None:
        self._tail = (self._tail + data)[-MAX_SHOWN_BYTES:]
        self._read_bytes += len(data)
        self._has_response.set()
        if self._read_bytes > MAX_READ_BYTES:
            raise TunnelError(f"reached the read limit of {format_size(MAX_READ_BYTES)}")

    async def _wait_until_idle(self) -> None:
        with suppress(TimeoutError):
            while True:
                self._polled.clear()
                await asyncio.wait_for(self._polled.wait(), IDLE_S)


#: Open logs by user client, node ID and log name. Signing out closes the client, which also closes its tunnels.
_open_logs: dict[tuple[AsyncClient, str, str], FollowedLog] = {}


async def show_log(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows a log's tail. If the `after` parameter is the ID of the current log stream, the stream is reopened."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    name = query.get("log", "").strip()
    is_denied = await get_denial_reason(client, "TunnelService/ReadLogs", node.domain)
    log = None if is_denied else _get_or_open_log(client, node.id, name, query.get("after", ""))
    values = {"node": node, "name": name, "log": log, "text": await log.text() if log else ""}
    return PageView("logs", f"Logs for {node.id}", values, node.domain)


def _get_or_open_log(client: AsyncClient, node: str, name: str, stale_stream_id: str) -> FollowedLog:
    """Returns the user's stream for a log, opening the stream if necessary.

    A stream whose ID is `stale_stream_id` is reopened. Raises `BadInput` if the user already has `MAX_LOGS` open
    streams.
    """
    key = (client, node, name)
    if existing_log := _open_logs.get(key):
        if existing_log.id != stale_stream_id:
            return existing_log
        existing_log.task.cancel()
    elif sum(log_key[0] is client for log_key in _open_logs) >= MAX_LOGS:
        raise BadInput(
            f"too many open logs (limit {MAX_LOGS})", f"close one, wait {IDLE_S:g} seconds, and reload this page"
        )
    log = _open_logs[key] = FollowedLog(client, node, name)
    log.task.add_done_callback(lambda _: _open_logs.get(key) is log and _open_logs.pop(key))
    return log
