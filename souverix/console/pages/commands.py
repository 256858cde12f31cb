"""The command page, which shows the delivery state and result for each target node."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.display import enum_label
from souverix.console.forms.action import ActionButton
from souverix.console.lists import Columns, fetch_page
from souverix.console.view import PageView
from souverix.v1 import command_pb2


async def show_command(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows a command and its deliveries, optionally filtered by state."""
    name, state = f"commands/{path['command']}", query.get("state", "")
    command = (await client.call(command_pb2.GetCommandRequest(name=name))).command
    counts = {field.name: count for field, count in command.deliveries.ListFields()}
    request = command_pb2.ListDeliveriesRequest(
        name=name,
        states=[f"DELIVERY_STATE_{state.upper()}"] if state else [],
        # Exports are ordered by node, so that no row is skipped if a delivery changes state between pages.
        failures_first=not (state or "export" in query),
    )
    total = counts.get(state, 0) if state else command.target_count
    deliveries = await fetch_page(client, request, query, COLUMNS, total=lambda _: total)
    disabled_reason = (
        "The command has finished."
        if command.done
        else "Cancellation was already requested."
        if command.cancel_requested
        else ""
    )
    values = {
        "command": command,
        "action": format_action(command.action),
        "counts": counts.items(),
        "state": state,
        "deliveries": deliveries,
        "offers": [ActionButton("cancel-command", disabled_reason)],
    }
    return PageView("command", f"Command: {format_action(command.action)}", values)


def format_action(action: command_pb2.Action) -> str:
    """Formats a command's action, such as "restart gateway"."""
    kind = action.WhichOneof("action") or "unknown"
    detail = {"restart": action.restart.component, "run_script": action.run_script.script}.get(kind, "")
    return f"{kind.replace('_', ' ')} {detail}".strip()


def format_result(delivery: command_pb2.Delivery) -> str:
    """Formats a delivery's error or output, or the reason why it has no result."""
    if delivery.blocking_group:
        return f"blocked by redundancy group {delivery.blocking_group}"
    output_fields = sorted(MessageToDict(delivery.output).items())
    text = ", ".join(
        f"{name.replace('_', ' ')} {value}"
        for name, value in output_fields
        if value not in ("", None) and not name.endswith(("_time", "_hash"))
    )
    return delivery.error_message or text or delivery.reason.replace("_", " ").lower()


COLUMNS: Columns = {
    "Node": lambda delivery: delivery.node,
    "State": lambda delivery: enum_label(delivery, "state"),
    "Since": lambda delivery: delivery.update_time,
    "Result": format_result,
}
