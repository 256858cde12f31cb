"""The command that lists, follows and fetches the events in a controller's log."""

from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import time_ago
from souverix.cli.results import Columns, exact_time, present_details
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name, format_count
from souverix.settings.options import option
from souverix.v1 import controller_pb2, event_log_pb2

_LIST_OPTIONS = ("domain", "resource", "writer", "start_time", "end_time", "watch")


def _format_state(event: event_log_pb2.LogEvent) -> str:
    state = enum_field_name(event, "state")
    detail = format_count(event.pruned_count, "event") if event.pruned_count else event.state_reason
    return f"{state} ({detail})" if detail else state


COLUMNS: Columns = {
    "NAME": "name",
    Wide("OFFSET"): "log_offset",
    Wide("WRITTEN"): exact_time("write_time"),
    "RECEIVED": "receive_time",
    "TYPE": "type",
    "STATE": _format_state,
    Minor("BY"): "principal",
    "RESOURCE": "resource",
}


@verbs.get.command("event-log")
@click.argument("name", metavar="[EVENT]", required=False)
@options.scope_options
@option(
    "--resource NAME", "Filter by full resource name, such as nodes/n1, commands/ID or domains/north/policies/radio."
)
@option("--writer CONTROLLER", "Filter by the controller that wrote the event.")
@option(
    "--since TIME",
    "Show only events received at or after this time: 2026-02-27, 2026-02-27T03:45Z, or a relative "
    "duration such as 2h.",
    "start_time",
    type=time_ago,
)
@option("--until TIME", "Show only events received before this time.", "end_time", type=time_ago)
@listing.options(controller_pb2.ListLogEventsRequest, limit=100)
def get_event_log(session: Session, name: str | None, **option_values: Any) -> None:
    """List the controller's event log, or show one event.

    Events are listed newest first. With -w, they are printed as they arrive, starting at --since if it is set. To see
    an event's value and causal context, pass its name from this list, a conflict, a receipt or an audit entry.

    \b
    souverixctl get event-log --resource nodes/n1 --since 2h
    souverixctl get event-log --writer north-control -w
    souverixctl get event-log events/north/north-control/1/control/71
    """
    if name is None:
        request = controller_pb2.ListLogEventsRequest()
        listing.send_list(session, request, option_values, COLUMNS, "no matching events")
        return
    if any(map(option_values.get, _LIST_OPTIONS)):
        raise BadInput(
            "an event name cannot be combined with a filter or --watch", "remove either the name or the option"
        )
    reply = session.connection.call(controller_pb2.GetLogEventRequest(name=name))
    if session.output.prints_names:
        session.output.name(reply.event.name)
    else:
        present_details(session, reply, reply.event)
