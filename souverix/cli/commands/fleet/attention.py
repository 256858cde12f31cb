"""The attention queue: what needs attention first, and which items are acknowledged or snoozed.

The controller computes the scores.
"""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.listing import send_list
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, parse_duration, seconds_of
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, coloured, columns_of, present_rows, present_write
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name, enum_name
from souverix.settings.options import option
from souverix.v1 import attention_pb2


def _kind(item: attention_pb2.AttentionItem) -> str:
    return options.plain(enum_field_name(item, "kind"))


def _state(item: attention_pb2.AttentionItem) -> Cell:
    """Returns the state, and who set it: "ACKNOWLEDGED by user:alice". Says so if the item may be outdated."""
    by = f" by {item.mark_principal}" if item.mark_principal else ""
    staleness = " (as last known)" if item.HasField("unreachable_since_time") else ""
    return coloured(f"{enum_field_name(item, 'state')}{by}{staleness}")


def _nodes(item: attention_pb2.AttentionItem) -> str:
    """Returns the number of nodes: "3 of 40" if only some match the filter."""
    is_part = 0 < item.matching_node_count < item.node_count
    return f"{item.matching_node_count} of " * is_part + str(item.node_count or "")


COLUMNS: Columns = {
    Minor("SCORE"): lambda item: f"{item.score:.4g}",
    "SEVERITY": "severity",
    "KIND": _kind,
    Minor("DOMAIN"): "domain",
    Key("RESOURCE"): "resource",
    Minor("NODES"): _nodes,
    Minor("AGE"): "since",
    "STATE": _state,
    Key("ITEM"): "id",
    **columns_of("cause", "next_step"),
}

ITEMS = Resource(
    message=attention_pb2.AttentionItem,
    noun="attention item",
    plural="attention items",
    word="attention",
    names="attention/*",
    metavar="ITEM",
    example="0123456789abcdef",
)
ITEMS.add_describe("They include examples, the parts of its score, and who acknowledged it.")
add_wait(ITEMS, "delete")


@verbs.get.command("attention")
@ITEMS.optional_argument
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
@projections.node_options()
@projections.window_options()
# As many items as fit on a screen.
@listing.options(attention_pb2.ListAttentionItemsRequest, limit=20, of_nodes=True)
def get_attention(session: Session, name: str, **given: Any) -> None:
    """List what needs attention, highest score first, or show one item.

    Items are about drift, lost nodes and controllers, conflicts, failed commands and more. An item disappears when its
    cause ends. To show that somebody takes care of it, use `set attention`.

    NEXT STEP is a command that you can run. An item about the link to another controller belongs to the domain of the
    controller that reports it.

    \b
    souverixctl get attention
    souverixctl get attention --domain region-a --kind node-drift
    souverixctl get attention --state acknowledged --state snoozed
    souverixctl get attention --domain edge-zone-a1 --as-of 2h
    souverixctl get attention --watch -o json
    """
    if name and not ITEMS.watches_one(given):
        if given["as_of_time"]:
            raise BadInput("a name and --until cannot be combined", "remove one of them")
        get_reply, item = ITEMS.fetch(session, name)
        present_rows(session, get_reply, COLUMNS, [item])
        return
    request = attention_pb2.ListAttentionItemsRequest()
    reply = send_list(session, request, given, COLUMNS, "nothing needs attention", name)
    if session.output.is_table:
        if not reply.complete:
            session.output.note(
                "the controller has not checked everything yet; items may be missing or outdated"
            )
        if reply.unknown_kinds:
            kinds = (
                enum_name(attention_pb2.AttentionKind.DESCRIPTOR, k) for k in reply.unknown_kinds
            )
            session.output.note(f"not known of the past: {', '.join(map(options.plain, kinds))}")


#: The confirmation message for each new state of an item.
_STATE_MESSAGES = {
    "acknowledged": "acknowledged",
    "snoozed": "snoozed until {}",
    "open": "reopened",
}


@verbs.set_.command("attention")
@ITEMS.argument
@option(
    "--state",
    "The new state.",
    type=click.Choice(list(_STATE_MESSAGES), case_sensitive=False),
    required=True,
)
@option(
    "--duration DURATION",
    "How long it is snoozed, such as 2h; at most 30d.",
    "snooze",
    type=parse_duration,
)
@option(
    "--reason TEXT", "What is being done, or why it can wait. Required unless the state is open."
)
@options.change_options
def set_attention(session: Session, **given: Any) -> None:
    """Acknowledge, snooze or reopen an attention item.

    An acknowledged item is hidden until it gets worse, affects more nodes, or its cause occurs again. A snoozed item is
    hidden for some time, and then listed again if its cause still exists.

    \b
    souverixctl set attention 0123456789abcdef --state acknowledged --reason "technician is on the way"
    souverixctl set attention 0123456789abcdef --state snoozed --duration 2h --reason "planned work at the site"
    souverixctl set attention 0123456789abcdef --state open
    """
    state, snooze = given["state"], given["snooze"]
    if state != "open" and not given["reason"]:
        raise BadInput(
            f"--state {state} needs --reason", "say what is being done, or why it can wait"
        )
    if state != "snoozed" and snooze is not None:
        raise BadInput("--duration works only with --state snoozed", "remove it")
    if state == "snoozed" and (snooze is None or seconds_of(snooze) <= 0):
        raise BadInput("--duration is missing or zero", "give a duration such as 2h")
    reply = send(session, attention_pb2.MarkAttentionItemRequest(), given)
    done = _STATE_MESSAGES[state].format(format_time(reply.item.mark.snooze_until))
    present_write(session, reply, f"{_kind(reply.item)} of {reply.item.resource} {done}")
