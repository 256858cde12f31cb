"""The attention queue: what needs attention first, and which items are acknowledged or snoozed.

The controller computes the scores.
"""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import options
from souverix.cli.errors import BadInput
from souverix.cli.listing import send_list, send_watch
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, parse_duration, seconds_of
from souverix.cli.requests import send
from souverix.cli.results import Columns, coloured, columns_of, present_details, present_write
from souverix.cli.session import Session, ShowingVerbs
from souverix.formatting import counted, enum_field_name, enum_name
from souverix.settings.options import option
from souverix.v1 import attention_pb2


def _kind(item: attention_pb2.AttentionItem) -> str:
    return options.plain(enum_field_name(item, "kind"))


def _state(item: attention_pb2.AttentionItem) -> Cell:
    """Returns the state, and who set it: "ACKNOWLEDGED by user:alice". Says so if the item may be outdated."""
    by = f" by {item.mark_principal}" if item.mark_principal else ""
    known = " (as last known)" if item.HasField("unreachable_since_time") else ""
    return coloured(f"{enum_field_name(item, 'state')}{by}{known}")


COLUMNS: Columns = {
    Minor("SCORE"): lambda item: f"{item.score:.4g}",
    "SEVERITY": "severity",
    "KIND": _kind,
    Minor("DOMAIN"): "domain",
    Key("RESOURCE"): "resource",
    Minor("NODES"): lambda item: str(item.node_count or ""),
    Minor("AGE"): "since",
    "STATE": _state,
    Key("ITEM"): "id",
    **columns_of("cause", "next_step"),
}

group = ShowingVerbs(
    "attention",
    help="What needs attention first: drift, lost nodes and controllers, conflicts, failed commands.\n\n"
    "Without a verb, it lists the items, highest score first, like `attention list`. An item disappears"
    " when its cause ends. To show that somebody takes care of an item, acknowledge it.\n\n"
    "\b\nsouverixctl attention --domain region-a --subtree\n"
    'souverixctl attention ack 0123456789abcdef --reason "technician is on the way"',
)
_item = options.name_argument("attention/*", "ITEM", "attention")


@group.command("list", short_help="List items, highest score first (the default).")
@options.scope_options
@option(
    "--kind",
    "Only this kind. Repeatable.",
    "kinds",
    multiple=True,
    type=options.EnumChoice(attention_pb2.AttentionKind),
)
@option(
    "--state",
    "Only items in this state. Repeatable. Default: open.",
    "states",
    multiple=True,
    type=options.EnumChoice(attention_pb2.AttentionState),
)
@option("--min-score SCORE", "Only items with at least this score.", type=click.FloatRange(min=0))
@option("--watch", "Show the items, then every change, until interrupted.")
@options.as_of_option
@option(
    "--limit N",
    "Maximum number of items; 0 means all.",
    type=click.IntRange(min=0),
    default=20,  # as many as fit on a screen
)
def list_items(session: Session, watch: bool, **given: Any) -> None:
    """List what needs attention, highest score first. Without --domain, it covers all domains that the controller
    knows.

    NEXT STEP is a command that you can run. An item about the link to another controller belongs to the domain of the
    controller that reports it.

    \b
    souverixctl attention
    souverixctl attention --domain region-a --subtree --kind node-drift
    souverixctl attention list --state acknowledged --state snoozed
    souverixctl attention --domain edge-zone-a1 --as-of 2h
    souverixctl attention --watch -o json
    """
    if watch:
        options.refuse_past(given)
        send_watch(session, attention_pb2.WatchAttentionItemsRequest(), given, COLUMNS)
        return
    request = attention_pb2.ListAttentionItemsRequest()
    reply = send_list(session, request, given, COLUMNS, "nothing needs attention")
    if session.output.is_table:
        if reply.left_out_count:
            session.output.note(
                f"not shown: {counted(reply.left_out_count, 'item')} with lower scores"
            )
        if not reply.complete:
            session.output.note(
                "the controller has just started and has not checked everything yet"
            )
        if reply.unknown_kinds:
            kinds = (
                enum_name(attention_pb2.AttentionKind.DESCRIPTOR, k) for k in reply.unknown_kinds
            )
            session.output.note(f"not known of the past: {', '.join(map(options.plain, kinds))}")


@group.command("show")
@_item
def show(session: Session, name: str) -> None:
    """Show everything known about one item. This includes examples, the parts of its score, and who acknowledged it.

    \b
    souverixctl attention show 0123456789abcdef
    """
    reply = session.connection.call(attention_pb2.GetAttentionItemRequest(name=name))
    present_details(session, reply, reply.item)


@group.command("ack", short_help="Acknowledge an item: somebody takes care of it.")
@_item
@option("--reason TEXT", "What is known or being done.", required=True)
@options.change_options
def acknowledge(session: Session, **given: Any) -> None:
    """Acknowledge an item. It is hidden until it gets worse, affects more nodes, or its cause occurs again.

    \b
    souverixctl attention ack 0123456789abcdef --reason "technician is on the way"
    """
    _mark(session, "ACKNOWLEDGED", "acknowledged", given)


@group.command("snooze")
@_item
@option(
    "--for DURATION",
    "How long, such as 2h; at most 30d.",
    "snooze",
    type=parse_duration,
    required=True,
)
@option("--reason TEXT", "Why it can wait.", required=True)
@options.change_options
def snooze(session: Session, **given: Any) -> None:
    """Hide an item for some time. Afterwards it is listed again, if its cause still exists.

    \b
    souverixctl attention snooze 0123456789abcdef --for 2h --reason "planned work at the site"
    """
    if seconds_of(given["snooze"]) <= 0:
        raise BadInput("--for is zero", "give a duration such as 2h")
    _mark(session, "SNOOZED", "snoozed until {}", given)


@group.command("reopen")
@_item
@option("--reason TEXT", "The reason.")
@options.change_options
def reopen(session: Session, **given: Any) -> None:
    """Remove the acknowledgement or snooze of an item. It is listed again.

    \b
    souverixctl attention reopen 0123456789abcdef
    """
    _mark(session, "OPEN", "reopened", given)


def _mark(session: Session, state: str, done: str, given: dict[str, Any]) -> None:
    request = attention_pb2.MarkAttentionItemRequest(state=f"ATTENTION_STATE_{state}")
    reply = send(session, request, given)
    done = done.format(format_time(reply.item.mark.snooze_until))
    present_write(session, reply, f"{_kind(reply.item)} of {reply.item.resource} {done}")
