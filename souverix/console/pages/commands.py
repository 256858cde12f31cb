"""One command: at which nodes it is done, and what they answered."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.actions import Offer
from souverix.console.view import View
from souverix.v1 import command_pb2

#: Nodes on a page.
PAGE_SIZE = 100


async def show_command(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a command, and its nodes: all, or those in one state."""
    name, state = f"commands/{path['command']}", query.get("state", "")
    found, listed = await asyncio.gather(
        client.call(command_pb2.GetCommandRequest(name=name)),
        client.call(
            command_pb2.ListDeliveriesRequest(
                name=name,
                states=[f"DELIVERY_STATE_{state.upper()}"] if state else [],
                page_size=PAGE_SIZE,
                page_token=query.get("page", ""),
            )
        ),
    )
    command = found.command
    ended = (
        "it is done" if command.done else "asked for already" if command.cancel_requested else ""
    )
    values = {
        "command": command,
        "action": format_action(command.action),
        "counts": [(field.name, count) for field, count in command.deliveries.ListFields()],
        "state": state,
        "listed": listed,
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
