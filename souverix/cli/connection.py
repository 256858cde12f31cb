"""The CLI's API client, configured from the global options."""

from collections import ChainMap
from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any

from souverix.cli.data_age import DataAgeReporter
from souverix.cli.output.output import Output
from souverix.cli.output.times import duration_seconds, parse_duration
from souverix.client import Client, Context, WaitedTooLong
from souverix.client.client import Unary
from souverix.client.contexts import resolve_context

# How long to retry while no replica responds. Kept short because a user is waiting.
RETRY_FOR_S = 2.0
# How long to retry a write while a standby responds. A failover takes one lease period, which is 5 seconds by default.
LEADER_WAIT_S = 30.0


def client_context(settings: ChainMap[str, Any]) -> Context:
    """Builds the client context from the global options, environment and contexts file. Raises `BadInput`."""
    resolved_context = resolve_context(settings.maps[0].get("context", ""), context_fields(settings))
    return Context(**{"retry_for_s": RETRY_FOR_S, **resolved_context})


def context_fields(settings: ChainMap[str, Any]) -> dict[str, Any]:
    """Returns the context fields that were set on the command line. Raises `BadInput` for an invalid --timeout."""
    command_line = settings.maps[0]
    values = {field.name: command_line[field.name] for field in fields(Context) if field.name in command_line}
    values.pop("traceparent", None)  # Specific to one invocation; see `Session.trace`.
    for name in ("restore_proof", "allow_version_skew"):
        values.pop(name, None)  # Never stored in a context.
    if "timeout" in command_line:
        values["timeout_s"] = duration_seconds(parse_duration(command_line["timeout"]))
    return values


def conflict_notices(request: Any, reply: Any) -> list[str]:
    """Returns a notice for each open conflict that a write closes, or would close, as a side effect."""
    if not hasattr(reply, "receipt"):
        return []
    verb = "closed" if reply.receipt.domain else "would close"
    return [
        f"this write {verb} conflict {conflict.name.removeprefix('conflicts/')} of {conflict.resource}"
        " by replacing the contested values"
        for conflict in reply.receipt.closed_conflicts
        if conflict.name != getattr(request, "name", "")
    ]


class Connection(Client):
    """An API client that reports stale data and closed conflicts, and records writes that are not durable in time."""

    #: The error for the first write whose --wait-durable timed out.
    late_write: WaitedTooLong | None = None

    def __init__(self, context: Context, output: Output) -> None:
        super().__init__(context, output.note)
        self._output = output
        self.data_age = DataAgeReporter(self, output)
        self._calls.on_stale = self.data_age.report_staleness
        if 0 < context.retry_for_s == RETRY_FOR_S:  # Any other period was chosen by the user or the console.
            self._calls.leader_wait_s = LEADER_WAIT_S

    def fetch_all[Result](self, request: Unary[Result], limit: int = 0) -> Result:
        """See `Client.fetch_all`."""
        self.data_age.record_request(request)
        return super().fetch_all(request, limit)

    def call[Result](self, request: Unary[Result] | Callable[[], Iterator[Unary[Result]]]) -> Result:
        """See `Client.call`."""
        self.data_age.record_request(request)
        reply = super().call(request)
        for notice in conflict_notices(request, reply):
            self._output.warn(notice)
        durable_at = getattr(request, "durable_at", "")
        receipt: Any = getattr(reply, "receipt", None)
        # The receipt of a dry run has no domain.
        if durable_at and receipt.domain and durable_at not in receipt.durable_at and not self.late_write:
            self.late_write = WaitedTooLong(
                f"the write was committed, but is not yet known to be durable at {durable_at}; it is "
                f"durable at: {', '.join(receipt.durable_at) or 'no known domain'}",
                "the write replicates automatically once the links are up, unless `souverixctl get "
                "attention` shows a name-collision for its domain; to keep waiting, rerun the "
                f"command with --request-id {getattr(request, 'request_id', '')} and a longer "
                "--timeout; the write will not be applied twice",
            )
        return reply
