"""The client of a run, and its context from the global options."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any, TypeVar

from souverix.cli.output.output import Output
from souverix.cli.output.times import parse_duration, seconds_of
from souverix.client import Client, Context, WaitedTooLong
from souverix.client.client import Unary
from souverix.client.contexts import resolve_context

Result = TypeVar("Result")

# For how long a call is repeated while no replica answers: an operator should not wait long.
RETRY_FOR_S = 2.0


def client_context(settings: ChainMap[str, Any]) -> Context:
    """Returns the context for the global options. The client adds the environment and the file. Raises `BadInput`."""
    resolved = resolve_context(settings.maps[0].get("context", ""), context_fields(settings))
    return Context(**{"retry_for_s": RETRY_FOR_S, **resolved})


def context_fields(settings: ChainMap[str, Any]) -> dict[str, Any]:
    """Returns the fields of a context that were given as options. Raises `BadInput` for an invalid --timeout."""
    typed = settings.maps[0]
    values = {field.name: typed[field.name] for field in fields(Context) if field.name in typed}
    values.pop("traceparent", None)  # It belongs to one run: see `Session.trace`.
    if "timeout" in typed:
        values["timeout_s"] = seconds_of(parse_duration(typed["timeout"]))
    return values


def conflict_notices(request: Any, reply: Any) -> list[str]:
    """Returns a notice for each open conflict that a write closes, or would close, as a side effect."""
    if not hasattr(reply, "receipt"):
        return []
    verb = "closed" if reply.receipt.domain else "would close"
    return [
        f"this write {verb} conflict {each.name.removeprefix('conflicts/')} of {each.resource}, without merging the"
        " losing side's changes"
        for each in reply.receipt.closed_conflicts
        if each.name != getattr(request, "name", "")
    ]


class Connection(Client):
    """The client of a run. It warns of closed conflicts, and remembers a write that was not durable in time."""

    #: The first write that did not become durable in time at the domain for which the caller waited.
    late_write: WaitedTooLong | None = None

    def __init__(self, context: Context, output: Output) -> None:
        super().__init__(context, output.note)
        self._output = output

    def call(self, request: Unary[Result] | Callable[[], Iterator[Unary[Result]]]) -> Result:
        """See `Client.call`."""
        reply = super().call(request)
        for notice in conflict_notices(request, reply):
            self._output.warn(notice)
        durable_at = getattr(request, "durable_at", "")
        receipt: Any = getattr(reply, "receipt", None)
        # A write that was only validated has a receipt without a domain.
        if (
            durable_at
            and receipt.domain
            and durable_at not in receipt.durable_at
            and not self.late_write
        ):
            self.late_write = WaitedTooLong(
                f"the write is valid, but not yet known to be durable at {durable_at}; it is durable at:"
                f" {', '.join(receipt.durable_at) or 'no known domain'}",
                "it arrives there by itself when the links are up, unless `souverixctl get attention` shows a"
                " name-collision of its domain; to wait for it, repeat the command with --request-id"
                f" {getattr(request, 'request_id', '')} and a longer --timeout; the write is not made twice",
            )
        return reply
