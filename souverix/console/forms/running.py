"""Runs a command of souverixctl with the client of a person, and keeps its requests and replies."""

from __future__ import annotations

import asyncio
import hashlib
import io
import time
from collections import ChainMap
from collections.abc import Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn

import click

from souverix.cli.global_options import Format
from souverix.cli.output.output import Output
from souverix.cli.session import Session
from souverix.client import AsyncClient, BadInput, ClientError, Refused, WaitedTooLong
from souverix.console.forms.action import MAX_TARGETS, Form, Outcome, Write
from souverix.console.forms.command_line import CommandLine, short
from souverix.v1 import job_pb2, node_pb2, policy_pb2

#: After this time, a form makes no further call. Browsers wait five minutes for the dry run and the run together.
MAX_RUN_S = 120.0

#: Commands block, so they run in threads. A person uses one at a time, and all others wait for one of these.
_THREADS = ThreadPoolExecutor(8, "form")


async def run(
    client: AsyncClient,
    line: CommandLine,
    runs: Mapping[str, Sequence[str]],
    form: Form,
    write_id: str = "",
) -> Outcome:
    """Runs a command once for each list of arguments. Raises `ClientError` if no write is accepted.

    Without `write_id`, it is a dry run. With the same one, the controller makes no write twice.
    """
    outcome = Outcome(form, is_done=bool(write_id))
    session = _FormSession(_Calls(client, outcome, write_id), outcome)
    flags = [*line.flags & {"--yes"}, *([] if write_id else ["--dry-run"])]

    def run_all() -> None:
        for name, arguments in runs.items():
            try:
                with line.verb.make_context(line.verb.name, [*flags, *arguments]) as context:
                    line.verb.run(session, context, "console")
            except click.UsageError as error:
                raise BadInput(error.format_message()) from error
            except ValueError as error:  # A number does not fit into its field of the request.
                outcome.failures[name] = BadInput(str(error))
            except ClientError as error:
                # A command for many nodes ends with a summary of the refusals, which are known already.
                if name or type(error) is not ClientError or not outcome.failures:
                    outcome.failures[name] = error

    await asyncio.get_running_loop().run_in_executor(_THREADS, run_all)
    if not outcome.writes:
        errors = outcome.failures.values()
        raise max(
            errors, key=lambda error: error.outcome_unknown, default=BadInput("nothing matches")
        )
    outcome.node_count = session.changed_node_count
    return outcome


class _Calls:
    """The blocking client of a command. It passes each call to the person's client, on the event loop."""

    def __init__(self, client: AsyncClient, outcome: Outcome, write_id: str) -> None:
        self._client = client
        self._outcome = outcome
        self._write_id = write_id
        self._loop = asyncio.get_running_loop()
        self._end_s = time.monotonic() + MAX_RUN_S

    def call(self, request: Any) -> Any:
        if not hasattr(request, "request_id") or (self._write_id and request.validate_only):
            if isinstance(request, policy_pb2.PreviewPolicyRequest):
                request.thorough = True  # The user confirms the exact number of changed nodes.
            reply = self._wait(self._client.call(request))
            if isinstance(reply, policy_pb2.PreviewPolicyResponse | job_pb2.PreviewJobResponse):
                self._outcome.plan = reply
            return reply
        name = short(getattr(request, "name", ""))
        # Whatever the command does with its option: a preview writes nothing.
        request.validate_only = not self._write_id
        if self._write_id:
            content = (
                f"{self._write_id} {type(request).__name__} {name or len(self._outcome.writes)}"
            )
            request.request_id = hashlib.sha256(content.encode()).hexdigest()[:32]
        try:
            reply = self._wait(self._client.call(request), is_write=bool(self._write_id))
        except Refused as refused:
            if name:
                self._outcome.failures[name] = refused
            raise
        self._outcome.failures.pop(name, None)
        self._outcome.writes.append(Write(request, reply))
        return reply

    def fetch_all(self, request: Any) -> Any:
        limit = MAX_TARGETS if isinstance(request, node_pb2.ListNodesRequest) else 0
        reply = self._wait(self._client.fetch_all(request, limit))
        if reply.next_page_token:
            raise BadInput(
                f"{reply.total_size:,} nodes match, and at most {MAX_TARGETS:,} can be changed here",
                "narrow the filter, or use the command line",
            )
        return reply

    def _wait(self, call: Coroutine[Any, Any, Any], *, is_write: bool = False) -> Any:
        left_s = self._end_s - time.monotonic()
        timed_out = WaitedTooLong("the time was up", "repeat this for what is left")
        if left_s <= 0:
            call.close()
            raise timed_out
        # The task inherits this thread's context, and with it the reason for the audit log.
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result(left_s)
        except TimeoutError as error:
            future.cancel()
            timed_out.outcome_unknown = is_write
            raise timed_out from error


class _Warnings(Output):
    """Keeps the warnings of a command, and prints nothing."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(Format.TABLE, file=io.StringIO())
        self._warnings = outcome.warnings

    def warn(self, text: str) -> None:
        # A form has its own words for receipts.
        if text not in self._warnings and not text.startswith("written by "):
            self._warnings.append(text)


class _FormSession(Session):
    def __init__(self, calls: Any, outcome: Outcome) -> None:
        super().__init__(ChainMap())
        self.connection = calls
        self.output = _Warnings(outcome)

    @property
    def context(self) -> NoReturn:
        """The contexts on this host are not those of the person."""
        raise BadInput("this is only possible on the command line")
