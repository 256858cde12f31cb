"""Commands that list, acknowledge and snooze attention items. The controller computes the scores that rank them."""

from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.listing import send_list
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import duration_seconds, format_time, parse_duration
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, build_field_columns, build_status_cell, present_rows, present_write
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name, enum_name
from souverix.settings.options import option
from souverix.v1 import attention_pb2


def _format_kind(item: attention_pb2.AttentionItem) -> str:
    return options.to_kebab_case(enum_field_name(item, "kind"))


def _format_state(item: attention_pb2.AttentionItem) -> Cell:
    """Formats an item's state, such as "ACKNOWLEDGED by user:alice", with a marker if it is only last known."""
    principal_suffix = f" by {item.mark_principal}" if item.mark_principal else ""
    staleness = " (last known)" if item.HasField("unreachable_since_time") else ""
    return build_status_cell(f"{enum_field_name(item, 'state')}{principal_suffix}{staleness}")


def _format_node_count(item: attention_pb2.AttentionItem) -> str:
    """Formats the affected node count, as "3 of 40" if only some of the nodes match the filter."""
    is_partial_match = 0 < item.matching_node_count < item.node_count
    return f"{item.matching_node_count} of " * is_partial_match + str(item.node_count or "")


COLUMNS: Columns = {
    Minor("SCORE"): lambda item: f"{item.score:.4g}",
    "SEVERITY": "severity",
    "KIND": _format_kind,
    Minor("DOMAIN"): "domain",
    Key("RESOURCE"): "resource",
    Minor("NODES"): _format_node_count,
    Minor("AGE"): "since",
    "STATE": _format_state,
    Key("ITEM"): "id",
    **build_field_columns("cause", "next_step"),
}

ATTENTION_ITEMS = Resource(
    message=attention_pb2.AttentionItem,
    noun="attention item",
    plural="attention items",
    word="attention",
    names="attention/*",
    metavar="ITEM",
    example="0123456789abcdef",
)
ATTENTION_ITEMS.add_describe("The output includes example resources, a score breakdown, and who acknowledged the item.")
add_wait(ATTENTION_ITEMS, "delete")


@verbs.get.command("attention")
@ATTENTION_ITEMS.optional_argument
@options.scope_options
@option(
    "--kind",
    "Filter by kind. Repeatable.",
    "kinds",
    multiple=True,
    type=options.EnumChoice(attention_pb2.AttentionKind),
)
@option(
    "--state",
    "Filter by state. Repeatable. Default: open.",
    "states",
    multiple=True,
    type=options.EnumChoice(attention_pb2.AttentionState),
)
@option("--min-score SCORE", "Show only items with at least this score.", type=click.FloatRange(min=0))
@projections.node_options()
@projections.window_options()
# The default limit fits on one screen.
@listing.options(attention_pb2.ListAttentionItemsRequest, limit=20, has_node_filter=True)
def get_attention(session: Session, name: str, **option_values: Any) -> None:
    """List attention items by descending score, or show one.

    Attention items report problems such as drift, unreachable nodes and controllers, conflicts and failed commands. An
    item disappears when its cause is resolved. Use `set attention` to acknowledge an item that you are working on.

    NEXT STEP suggests a command to run. An item about a link between controllers belongs to the reporting controller's
    domain.

    \b
    souverixctl get attention
    souverixctl get attention --domain region-a --kind node-drift
    souverixctl get attention --state acknowledged --state snoozed
    souverixctl get attention --domain edge-zone-a1 --as-of 2h
    souverixctl get attention --watch -o json
    """
    if name and not ATTENTION_ITEMS.is_single_watch(option_values):
        if option_values["as_of_time"]:
            raise BadInput("--until cannot be combined with an item name")
        get_reply, item = ATTENTION_ITEMS.fetch(session, name)
        present_rows(session, get_reply, COLUMNS, [item])
        return
    request = attention_pb2.ListAttentionItemsRequest()
    reply = send_list(session, request, option_values, COLUMNS, "no attention items found", name)
    if session.output.is_table:
        if not reply.complete:
            session.output.note("the controller has not finished evaluating the fleet; items may be missing or stale")
        if reply.HasField("unreachable_since_time"):
            session.data_age.report_unreachable_domains(reply.unreachable_since_time)
        if reply.unknown_kinds:
            kinds = (enum_name(attention_pb2.AttentionKind.DESCRIPTOR, kind) for kind in reply.unknown_kinds)
            session.output.note(
                "these attention item kinds are not available in a point-in-time view: "
                f"{', '.join(map(options.to_kebab_case, kinds))}"
            )


#: Confirmation messages, keyed by the item's new state.
_STATE_MESSAGES = {"acknowledged": "acknowledged", "snoozed": "snoozed until {}", "open": "reopened"}


@verbs.set_.command("attention")
@ATTENTION_ITEMS.argument
@option("--state", "The new state.", type=click.Choice(list(_STATE_MESSAGES), case_sensitive=False), required=True)
@option("--duration DURATION", "How long to snooze the item, such as 2h. Maximum: 30d.", "snooze", type=parse_duration)
@option("--reason TEXT", "Reason for acknowledging or snoozing the item. Required unless --state is open.")
@options.change_options
def set_attention(session: Session, **option_values: Any) -> None:
    """Acknowledge, snooze or reopen an attention item.

    An acknowledged item is hidden until it worsens, affects more nodes, or recurs. A snoozed item is hidden for the
    given duration and then reappears if it is still unresolved.

    \b
    souverixctl set attention 0123456789abcdef --state acknowledged --reason "technician is on the way"
    souverixctl set attention 0123456789abcdef --state snoozed --duration 2h --reason "planned work at the site"
    souverixctl set attention 0123456789abcdef --state open
    """
    state, snooze = option_values["state"], option_values["snooze"]
    if state != "open" and not option_values["reason"]:
        raise BadInput(f"--state {state} requires --reason", "describe the work in progress, or why the item can wait")
    if state != "snoozed" and snooze is not None:
        raise BadInput("--duration requires --state snoozed")
    if state == "snoozed" and (snooze is None or duration_seconds(snooze) <= 0):
        raise BadInput("--state snoozed requires a positive --duration, such as 2h")
    reply = send(session, attention_pb2.MarkAttentionItemRequest(), option_values)
    outcome = _STATE_MESSAGES[state].format(format_time(reply.item.mark.snooze_until))
    present_write(session, reply, f"{_format_kind(reply.item)} of {reply.item.resource} {outcome}")
