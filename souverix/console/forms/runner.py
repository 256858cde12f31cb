"""Runs a `souverixctl` command with a user's API client, and records its requests and replies."""

import asyncio
import hashlib
import io
import time
from collections import ChainMap
from collections.abc import Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any, NoReturn

import click

from souverix.cli.data_age import DataAgeReporter
from souverix.cli.global_options import Format
from souverix.cli.output.output import Output
from souverix.cli.session import Session
from souverix.client import ApiError, AsyncClient, BadInput, ClientError, WaitedTooLong
from souverix.console.forms.action import MAX_TARGETS, AcceptedWrite, Form, FormOutcome
from souverix.console.forms.command_line import CommandLine, abbreviate_name
from souverix.v1 import job_pb2, node_pb2, policy_pb2

#: The timeout for one run. The dry run and the real run must both fit into the browser's five-minute timeout.
MAX_RUN_S = 120.0

#: Commands block, so they run in a shared thread pool. Each user occupies at most one thread at a time.
_THREAD_POOL = ThreadPoolExecutor(8, "form")


async def run_command(
    client: AsyncClient,
    command_line: CommandLine,
    arguments_by_target: Mapping[str, Sequence[str]],
    form: Form,
    write_id: str = "",
) -> FormOutcome:
    """Runs a form's command once for each target.

    Args:
        client: The user's API client.
        command_line: The command to run.
        arguments_by_target: The command arguments, by target name.
        form: The submitted form, which is included in the outcome.
        write_id: The idempotency key from which request IDs are derived, or empty for a dry run.

    Raises:
        ClientError: If none of the writes is accepted.
    """
    outcome = FormOutcome(form, is_done=bool(write_id))
    session = _FormSession(_BlockingClient(client, outcome, write_id), outcome)
    flags = [*command_line.flags & {"--yes"}, *([] if write_id else ["--dry-run"])]

    def run_all() -> None:
        for name, arguments in arguments_by_target.items():
            try:
                with command_line.verb.make_context(command_line.verb.name, [*flags, *arguments]) as context:
                    command_line.verb.run(session, context, "console")
            except click.UsageError as error:
                raise BadInput(error.format_message()) from error
            except ValueError as error:  # A number is out of range for its protobuf field.
                outcome.failures[name] = BadInput(str(error))
            except ClientError as error:
                # Skip the summary error of a bulk command, because the individual failures are already recorded.
                if name or type(error) is not ClientError or not outcome.failures:
                    outcome.failures[name] = error

    await asyncio.get_running_loop().run_in_executor(_THREAD_POOL, run_all)
    if not outcome.writes:
        errors = outcome.failures.values()
        raise max(errors, key=lambda error: error.outcome_unknown, default=BadInput("no matching resources found"))
    outcome.node_count = session.changed_node_count
    return outcome


class _BlockingClient:
    """A blocking client for CLI commands that forwards each RPC to the user's async client on the event loop."""

    def __init__(self, client: AsyncClient, outcome: FormOutcome, write_id: str) -> None:
        self._client = client
        self._outcome = outcome
        self._write_id = write_id
        self._loop = asyncio.get_running_loop()
        self._end_s = time.monotonic() + MAX_RUN_S

    def call(self, request: Any) -> Any:
        """Sends a request, and records write results and rollout plans in the form's outcome."""
        if not hasattr(request, "request_id") or (self._write_id and request.validate_only):
            if isinstance(request, policy_pb2.PreviewPolicyRequest):
                request.thorough = True  # The user confirms the exact number of changed nodes.
            reply = self._wait(self._client.call(request))
            if isinstance(reply, policy_pb2.PreviewPolicyResponse | job_pb2.PreviewJobResponse):
                self._outcome.plan = reply
            return reply
        name = abbreviate_name(getattr(request, "name", ""))
        # Guarantee that a preview never writes, even if the command mishandles --dry-run.
        request.validate_only = not self._write_id
        if self._write_id:
            content = f"{self._write_id} {type(request).__name__} {name or len(self._outcome.writes)}"
            request.request_id = hashlib.sha256(content.encode()).hexdigest()[:32]
        try:
            reply = self._wait(self._client.call(request), is_write=bool(self._write_id))
        except ApiError as error:
            if name:
                self._outcome.failures[name] = error
            raise
        self._outcome.failures.pop(name, None)
        self._outcome.writes.append(AcceptedWrite(request, reply))
        return reply

    def fetch_all(self, request: Any) -> Any:
        limit = MAX_TARGETS if isinstance(request, node_pb2.ListNodesRequest) else 0
        reply = self._wait(self._client.fetch_all(request, limit))
        if reply.next_page_token:
            raise BadInput(
                f"{reply.total_size:,} nodes match, but the console can change at most {MAX_TARGETS:,} at a time",
                "narrow the filter, or use the command line",
            )
        return reply

    def _wait(self, call: Coroutine[Any, Any, Any], *, is_write: bool = False) -> Any:
        """Runs an RPC on the event loop and blocks until it completes. Raises `WaitedTooLong` on timeout."""
        remaining_s = self._end_s - time.monotonic()
        timeout_error = WaitedTooLong(
            "the operation timed out", "submit the form again to process the remaining resources"
        )
        if remaining_s <= 0:
            call.close()
            raise timeout_error
        # The task inherits this thread's context variables, including the audit reason.
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result(remaining_s)
        except TimeoutError as error:
            future.cancel()
            timeout_error.outcome_unknown = is_write
            raise timeout_error from error


class _WarningCollector(Output):
    """Collects a command's warnings and discards all other output."""

    def __init__(self, outcome: FormOutcome) -> None:
        super().__init__(Format.TABLE, file=io.StringIO())
        self._warnings = outcome.warnings

    def warn(self, text: str) -> None:
        # Skip warnings about write receipts, which the form reports separately.
        if text not in self._warnings and not text.startswith("written by "):
            self._warnings.append(text)


class _FormSession(Session):
    def __init__(self, client: Any, outcome: FormOutcome) -> None:
        super().__init__(ChainMap())
        self.connection = client
        self.output = _WarningCollector(outcome)

    @cached_property
    def data_age(self) -> DataAgeReporter:
        """A reporter that lists domains with the user's client."""
        return DataAgeReporter(self.connection, self.output)

    @property
    def context(self) -> NoReturn:
        """Raises `BadInput`, because the CLI contexts on the console's host do not belong to the user."""
        raise BadInput("this operation is only available on the command line")
