"""Follows a log of a node.

The console holds the tunnel and the end of the log, and the page shows them like any other live content. So a log
needs no connection of its own in the browser, and no script. All windows of a person share one tunnel.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

from souverix.cli.output.output import escape_unprintable
from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.forms.action import denial_reason
from souverix.console.view import View
from souverix.formatting import format_size
from souverix.tasks import first_done, spawn
from souverix.tunnels.endpoint import Endpoint, Local
from souverix.tunnels.frames import TunnelError
from souverix.v1 import node_pb2
from souverix.v1.tunnel_pb2 import LogQuery, ReadLogsRequest, TunnelFrame

#: Lines before the end at which a log begins.
TAIL_LINES = 200

#: The end of a log that is kept. The page is sent again whenever it changes.
MAX_SHOWN_BYTES = 64 * 1024

#: Most bytes through one tunnel, so that a forgotten window does not use up the volume of a thin link.
MAX_READ_BYTES = 16 * 1024 * 1024

#: Logs that one person follows at once: half of the tunnels that a node takes.
MAX_LOGS = 8

#: A log that no page has shown for this time is closed. An open page asks about once a second.
IDLE_S = 10.0

#: Longest wait of a new page for the first lines. A log can be empty.
FIRST_LINES_S = 2.0


class _Tunnel:
    """The frames of one call of `ReadLogs`."""

    def __init__(self, client: AsyncClient, first: ReadLogsRequest) -> None:
        self._first = first
        self._outgoing = asyncio.Queue[TunnelFrame | None]()
        self._replies = client.stream(self._requests)
        self._unread: list[TunnelFrame] = []
        self.is_open = False

    async def run(self, local: Local) -> None:
        try:
            # Nothing is sent before the node has answered: until then, the replica can change.
            self._unread.append(await self.receive())
            self.is_open = True
            await Endpoint(self, local).run()
        finally:
            self._outgoing.put_nowait(None)  # gRPC goes on waiting for requests after a refusal.
            await self._replies.aclose()

    async def receive(self) -> TunnelFrame:
        if self._unread:
            return self._unread.pop()
        reply = await anext(self._replies, None)
        if reply is None:
            raise TunnelError("the node has closed the log")
        return reply.frame

    async def send(self, frame: TunnelFrame) -> None:
        self._outgoing.put_nowait(frame)

    async def _requests(self) -> AsyncIterator[ReadLogsRequest]:
        """Each replica that is tried gets its own queue, so that an earlier call takes no frames."""
        self._outgoing.put_nowait(None)
        outgoing = self._outgoing = asyncio.Queue()
        yield self._first
        while frame := await outgoing.get():
            yield ReadLogsRequest(frame=frame)


class FollowedLog:
    """The end of one log, for as long as a page shows it."""

    def __init__(self, client: AsyncClient, node: str, name: str) -> None:
        self.id = secrets.token_hex(4)
        #: Why no more lines come. Empty while they do.
        self.end_reason = ""
        self._end, self._read_bytes = b"", 0
        self._shown, self._answered = asyncio.Event(), asyncio.Event()
        query = LogQuery(component=name, follow=True, tail_lines=TAIL_LINES)
        self.tunnel = _Tunnel(client, ReadLogsRequest(node=node, logs=query))
        self.task = spawn(first_done(self._read(), self._until_idle()), on_failure=None)

    async def text(self) -> str:
        """Returns the last lines, with control characters escaped, and keeps the log open."""
        self._shown.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._answered.wait(), FIRST_LINES_S)
        self._answered.set()
        lines = self._end.decode(errors="backslashreplace").removesuffix("\n").split("\n")
        if self._read_bytes > MAX_SHOWN_BYTES:
            lines[0] = f"…{lines[0]}"
        return "\n".join(escape_unprintable(line.expandtabs()) for line in lines)

    async def _read(self) -> None:
        try:
            await self.tunnel.run(Local(lambda: asyncio.sleep(0, b""), self._append))
            self.end_reason = "the node has closed the log"
        except ClientError as error:
            self.end_reason = error.message
        except TunnelError as error:
            self.end_reason = str(error)
        self._answered.set()
        # The page goes on showing why. Each new attempt would be an entry in the audit log.
        await asyncio.Event().wait()

    async def _append(self, data: bytes) -> None:
        self._end = (self._end + data)[-MAX_SHOWN_BYTES:]
        self._read_bytes += len(data)
        self._answered.set()
        if self._read_bytes > MAX_READ_BYTES:
            raise TunnelError(f"a page reads at most {format_size(MAX_READ_BYTES)} at a time")

    async def _until_idle(self) -> None:
        with suppress(TimeoutError):
            while True:
                self._shown.clear()
                await asyncio.wait_for(self._shown.wait(), IDLE_S)


#: By the person's client, the node, and the name of the log. A sign-out closes the client, and so its tunnels.
_followed: dict[tuple[AsyncClient, str, str], FollowedLog] = {}


async def show_log(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> View:
    """Shows the end of a log. The parameter `after` names an ended log, which is then opened again."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    name = query.get("log", "").strip()
    is_denied = await denial_reason(client, "TunnelService/ReadLogs", node.domain)
    log = None if is_denied else _follow(client, node.id, name, query.get("after", ""))
    values = {"node": node, "name": name, "log": log, "text": await log.text() if log else ""}
    return View("logs", f"Logs of {node.id}", values, (node.domain,))


def _follow(client: AsyncClient, node: str, name: str, after: str) -> FollowedLog:
    """Returns a person's log, and opens it if necessary. Raises `BadInput` if there are too many."""
    key = (client, node, name)
    if earlier := _followed.get(key):
        if earlier.id != after:
            return earlier
        earlier.task.cancel()
    elif sum(each[0] is client for each in _followed) >= MAX_LOGS:
        raise BadInput(
            f"you already follow {MAX_LOGS} logs",
            f"close one of them, and load this page again after {IDLE_S:g} seconds",
        )
    log = _followed[key] = FollowedLog(client, node, name)
    log.task.add_done_callback(lambda _: _followed.get(key) is log and _followed.pop(key))
    return log
