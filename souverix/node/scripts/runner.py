"""The agent's interface to scripts, which run either as its own descendants or in the updater service."""

import asyncio
import contextlib
import os
import secrets
import socket
import sys
from pathlib import Path
from typing import Final

from souverix.node.clock import duration
from souverix.node.errors import CommandRejected, ScriptInterrupted
from souverix.node.scripts.protocol import (
    MAX_MESSAGE_BYTES,
    DeclaredScript,
    Invocation,
    Operation,
    Outcome,
    Reply,
    Request,
    decode,
    encode,
)
from souverix.node.scripts.results import build_result
from souverix.node.scripts.sources import ScriptSources
from souverix.node.settings import Settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.declaration import get_service_directory
from souverix.node.updates.script_socket import open_socket_path
from souverix.node.updates.updater import RUN_VARIABLE, kill_orphans
from souverix.scripts import MAX_TIMEOUT_S
from souverix.tasks import first_done
from souverix.v1 import command_pb2, script_pb2

SERVICE_START_S: Final = 10.0
"""How long a lookup waits for an updater service that is starting or restarting."""

REPLY_TIMEOUT_S: Final = 60.0
"""How long a reply may take, in addition to the script's timeout."""

_CONNECT_RETRY_S: Final = 0.25

_SUPERVISOR: Final = (sys.executable, "-P", "-m", "souverix.node.scripts.supervisor")


class Scripts:
    """One node's scripts. `state_dir` is the agent's state directory."""

    def __init__(self, settings: Settings, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._is_enabled = settings.scripts.is_enabled
        self._uses_service = self._is_enabled and settings.use_updater_service
        self._sources = ScriptSources(settings.service_settings, state_dir)

    async def list_scripts(self) -> script_pb2.ScriptCatalog:
        """Returns the scripts that the node can run now. An unreachable updater service is reported as a problem."""
        if not self._is_enabled:
            return script_pb2.ScriptCatalog()
        try:
            if self._uses_service:
                reply = await self._query_service(Request(operation=Operation.LIST))
            else:
                reply = await asyncio.to_thread(self._sources.list_scripts)
        except CommandRejected as error:
            return script_pb2.ScriptCatalog(problems=[str(error)])
        return script_pb2.ScriptCatalog(scripts=map(_describe, reply.scripts), problems=reply.problems)

    async def find(self, request: command_pb2.RunScript) -> script_pb2.Script:
        """Validates a script's name, parameters and read-only flag, and runs nothing. Raises CommandRejected."""
        query = _build_request(Operation.FIND, request)
        if self._uses_service:
            return _describe((await self._query_service(query)).scripts[0])
        script, _ = await asyncio.to_thread(self._sources.prepare, query)
        return _describe(script)

    async def run(
        self, request: command_pb2.RunScript, max_result_bytes: int, cancelled: asyncio.Event
    ) -> script_pb2.ScriptResult:
        """Validates and runs a script. Concurrent calls are allowed, and cancelling the task kills the script.

        Args:
            request: The script and its parameters.
            max_result_bytes: The limit for the encoded result. 0 means the largest supported limit.
            cancelled: Stops the script and its children when set. The result of a script that was stopped, also by its
                timeout, has a signal and never an exit code.

        Raises:
            CommandRejected: The script was not started.
            ScriptInterrupted: The script may have started, but a shutdown stopped it or its outcome was lost.
        """
        query = _build_request(Operation.RUN, request)
        if self._uses_service:
            reply = await _exchange(await self._connect(patience_s=0), query, cancelled, MAX_TIMEOUT_S)
        else:
            _, invocation = await asyncio.to_thread(self._sources.prepare, query)
            reply = await run_supervisor(invocation, cancelled)
        if reply.outcome is None:
            raise ScriptInterrupted("the script's supervisor reported no outcome")
        return await asyncio.to_thread(self._build_result, reply.outcome, max_result_bytes)

    def _build_result(self, outcome: Outcome, max_result_bytes: int) -> script_pb2.ScriptResult:
        # The secrets are read afterwards, so that they include those delivered while the script ran.
        return build_result(outcome, NodeSecrets(self._state_dir).list_printed_forms(), max_result_bytes)

    async def _query_service(self, request: Request) -> Reply:
        """Sends a request that runs nothing to the updater service. Raises CommandRejected."""
        try:
            return await _exchange(await self._connect(SERVICE_START_S), request, asyncio.Event(), 0)
        except ScriptInterrupted as error:
            raise CommandRejected("the updater service did not answer; check the log of souverix-updates") from error

    async def _connect(self, patience_s: float) -> socket.socket:
        """Connects to the updater service, retrying for `patience_s`. Raises CommandRejected."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + patience_s
        while True:
            channel = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            try:
                with open_socket_path(get_service_directory(self._state_dir)) as path:
                    channel.connect(path)  # A Unix socket connects or fails at once.
            except OSError as error:
                channel.close()
                if loop.time() >= deadline_s:
                    raise CommandRejected(
                        f"cannot reach the updater service, which runs this node's scripts: {error.strerror}; "
                        "check that souverix-updates is running"
                    ) from error
                await asyncio.sleep(_CONNECT_RETRY_S)
            else:
                return channel


async def run_supervisor(invocation: Invocation, cancelled: asyncio.Event) -> Reply:
    """Runs a script under a supervisor that is a child of the agent. Raises CommandRejected, ScriptInterrupted."""
    run_id = secrets.token_hex(8)
    with contextlib.ExitStack() as stack:
        try:
            channel, other_end = map(stack.enter_context, socket.socketpair())
            process = await asyncio.create_subprocess_exec(
                *_SUPERVISOR, stdin=other_end.fileno(), env=os.environ | {RUN_VARIABLE: run_id}, start_new_session=True
            )
        except OSError as error:
            raise CommandRejected(f"failed to start the script's supervisor: {error.strerror}") from error
        other_end.close()
        try:
            return await _exchange(channel, invocation, cancelled, invocation.timeout_s)
        finally:
            if await process.wait():  # The supervisor was killed before it could stop the script.
                await asyncio.to_thread(kill_orphans, run_id, process.pid)


async def _exchange(
    channel: socket.socket, message: Request | Invocation, cancelled: asyncio.Event, timeout_s: float
) -> Reply:
    """Sends a message, waits for the reply, and closes `channel`. Raises CommandRejected, ScriptInterrupted."""
    with channel:
        reader, writer = await asyncio.open_unix_connection(sock=channel.dup(), limit=MAX_MESSAGE_BYTES)

    async def forward_cancellation() -> bytes:
        await cancelled.wait()
        with contextlib.suppress(OSError):  # The script has just ended.
            writer.write_eof()
        return await asyncio.Future()

    try:
        writer.write(encode(message))
        async with asyncio.timeout(timeout_s + REPLY_TIMEOUT_S):
            reply = decode(Reply, await first_done(reader.readline(), forward_cancellation()))
    except (OSError, ValueError) as error:
        raise ScriptInterrupted("the script was interrupted, because the service that ran it stopped") from error
    finally:
        writer.transport.abort()
    if reply.rejection:
        raise CommandRejected(reply.rejection)
    return reply


def _build_request(operation: Operation, request: command_pb2.RunScript) -> Request:
    parameters = dict(request.parameters)
    return Request(operation=operation, script=request.script, parameters=parameters, read_only=request.read_only)


def _describe(script: DeclaredScript) -> script_pb2.Script:
    declaration = script.declaration
    return script_pb2.Script(
        name=script.name,
        description=declaration.description,
        parameters=[
            script_pb2.ScriptParameter(
                name=name,
                description=parameter.description,
                type=f"SCRIPT_PARAMETER_TYPE_{parameter.type.name}",
                default_value=parameter.default,
                choices=parameter.choices,
            )
            for name, parameter in declaration.parameters.items()
        ],
        timeout=duration(declaration.timeout_s),
        read_only=declaration.read_only,
        version=script.version,
    )
