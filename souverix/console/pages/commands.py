"""One command: at which nodes it is done, and what they answered."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.display import label
from souverix.console.forms.action import Offer
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import command_pb2


async def show_command(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a command, and its nodes: all, or those in one state."""
    name, state = f"commands/{path['command']}", query.get("state", "")
    command = (await client.call(command_pb2.GetCommandRequest(name=name))).command
    counts = {field.name: count for field, count in command.deliveries.ListFields()}
    request = command_pb2.ListDeliveriesRequest(
        name=name,
        states=[f"DELIVERY_STATE_{state.upper()}"] if state else [],
        # An export goes by node, so that it misses none whose state changes meanwhile.
        failures_first=not (state or "export" in query),
    )
    total = counts.get(state, 0) if state else command.target_count
    deliveries = await paged(client, request, query, COLUMNS, total=lambda _: total)
    ended = (
        "it is done" if command.done else "asked for already" if command.cancel_requested else ""
    )
    values = {
        "command": command,
        "action": format_action(command.action),
        "counts": counts.items(),
        "state": state,
        "deliveries": deliveries,
        "offers": [Offer("cancel-command", ended)],
    }
    return View("command", f"Command: {format_action(command.action)}", values)


def format_action(action: command_pb2.Action) -> str:
    """Returns what nodes should do, such as "restart gateway"."""
    kind = action.WhichOneof("action") or "unknown"
    detail = {
        "restart": action.restart.component,
        "run_script": action.run_script.script,
    }.get(kind, "")
    return f"{kind.replace('_', ' ')} {detail}".strip()


def answer_of(delivery: command_pb2.Delivery) -> str:
    """Returns what a node answered, or why it has not."""
    answers = sorted(MessageToDict(delivery.output).items())
    text = ", ".join(
        f"{name.replace('_', ' ')} {value}"
        for name, value in answers
        if value not in ("", None) and not name.endswith(("_time", "_hash"))
    )
    return delivery.error_message or text or delivery.reason.replace("_", " ").lower()


COLUMNS: Columns = {
    "Node": lambda delivery: delivery.node,
    "State": lambda delivery: label(delivery, "state"),
    "Since": lambda delivery: delivery.update_time,
    "Answer": answer_of,
}
