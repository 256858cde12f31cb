"""The command page, which shows the delivery state and result for each target node."""

import json
from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.json_format import MessageToDict

from souverix.cli.output.output import escape_unprintable
from souverix.client import AsyncClient
from souverix.client.command_results import count_visible_targets
from souverix.console.display import enum_label
from souverix.console.forms.action import ActionButton
from souverix.console.lists import Columns, fetch_page
from souverix.console.view import PageView
from souverix.formatting import normalize_numbers
from souverix.v1 import command_pb2, script_pb2

#: Rows per page for a script, because each row can have 64 KiB of output, and the page is polled.
SCRIPT_PAGE_SIZE = 20


class ScriptOutput(NamedTuple):
    """A part of a script's output, prepared for display."""

    title: str
    text: str
    dropped_bytes: int = 0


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
    total = counts.get(state, 0) if state else count_visible_targets(command)
    is_script = command.action.HasField("run_script")
    columns, size = (SCRIPT_COLUMNS, SCRIPT_PAGE_SIZE) if is_script else (COLUMNS, None)
    deliveries = await fetch_page(client, request, query, columns, total=lambda _: total, size=size)
    parameters = sorted(command.action.run_script.parameters.items())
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
        "visible_target_count": count_visible_targets(command),
        "parameters": [(name, escape_unprintable(value)) for name, value in parameters],
        "list_outputs": list_outputs,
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
    if delivery.reason == "NODE_MUST_NOT_CHANGE":
        return "held back by a maintenance window, a freeze, observe-only mode or a redundancy group"
    if delivery.HasField("script_result"):
        return _format_ending(delivery.script_result)
    output_fields = sorted(normalize_numbers(MessageToDict(delivery.output)).items())
    text = ", ".join(
        f"{name.replace('_', ' ')} {value}"
        for name, value in output_fields
        if value not in ("", None) and not name.endswith(("_time", "_hash"))
    )
    return delivery.error_message or text or delivery.reason.replace("_", " ").lower()


def _format_ending(result: script_pb2.ScriptResult) -> str:
    """Formats how a script ended, such as "exit code 3 after 1.2 s"."""
    ending = f"exit code {result.exit_code}" if result.HasField("exit_code") else f"stopped by {result.signal}"
    return f"{'timed out' if result.timed_out else ending} after {result.duration.ToMilliseconds() / 1000:,.1f} s"


def list_outputs(result: script_pb2.ScriptResult) -> list[ScriptOutput]:
    """Returns the non-empty parts of a script's output. Control characters are escaped, as they can hide text."""
    outputs = (
        ScriptOutput("Standard output", result.stdout, result.stdout_dropped_bytes),
        ScriptOutput("Standard error", result.stderr, result.stderr_dropped_bytes),
        ScriptOutput("JSON", _format_json(result, indent=2)),
    )
    return [
        output._replace(text=escape_unprintable(output.text.replace("\r\n", "\n").rstrip("\n"), keep="\n\t"))
        for output in outputs
        if output.text or output.dropped_bytes
    ]


def _format_json(result: script_pb2.ScriptResult, indent: int | None = None) -> str:
    if not result.HasField("json"):
        return ""
    return json.dumps(normalize_numbers(MessageToDict(result.json)), ensure_ascii=False, indent=indent, sort_keys=True)


COLUMNS: Columns = {
    "Node": lambda delivery: delivery.node,
    "State": lambda delivery: enum_label(delivery, "state"),
    "Since": lambda delivery: delivery.update_time,
    "Result": format_result,
}

SCRIPT_COLUMNS: Columns = {
    **COLUMNS,
    "Standard output": lambda delivery: delivery.script_result.stdout,
    "Standard error": lambda delivery: delivery.script_result.stderr,
    "JSON": lambda delivery: _format_json(delivery.script_result),
}
