"""`souverixctl command cancel`, and the list of work that a user leaves behind when their access is removed."""

import shlex
import uuid
from collections.abc import Mapping
from typing import Any

import click

from souverix.cli import options
from souverix.cli.commands.fleet.command_results import format_counts
from souverix.cli.confirmation import confirm, yes_option
from souverix.cli.requests import send
from souverix.cli.results import Columns, present_rows, present_write, warn_about_writes
from souverix.cli.session import Session, Verb
from souverix.client.errors import ApiError, BadInput
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.trust.principals import is_principal
from souverix.v1 import command_pb2, node_pb2

_UNFINISHED_STATES = (command_pb2.DELIVERY_STATE_PENDING, command_pb2.DELIVERY_STATE_DISPATCHED)

_COLUMNS: Columns = {
    "COMMAND": "id",
    "ACTION": lambda command: options.to_kebab_case(command.action.WhichOneof("action") or ""),
    "BY": "principal",
    "ISSUED": "issue_time",
    "NODES": lambda command: command.delivery.node or str(_count_unfinished(command)),
}


@click.command("cancel", cls=Verb)
@options.name_argument("commands/*", "COMMAND", required=False)
@option("--issuer MEMBER", "Cancel the unfinished commands that this user issued, such as user:alice.")
@option("--node NODE", "Cancel only the deliveries to this node. Other targets still run the commands.")
@options.reason_option
@options.change_options
@yes_option
def cancel(session: Session, name: str, issuer: str | None, node: str | None, **option_values: Any) -> None:
    """Cancel a command, or the unfinished commands of a user or node. Nodes that have received one are asked to stop.

    COMMAND is an ID from `get commands`. Exits with code 4 if that command has already finished. --issuer does not
    select jobs; stop them with `rollout abort --job`.

    \b
    souverixctl command cancel 6f3c… --reason "wrong zone"
    souverixctl command cancel --issuer user:mallory --dry-run
    souverixctl command cancel --node a1-gw-1 --reason "sent for repair"
    """
    if name and issuer:
        raise BadInput("COMMAND and --issuer cannot be combined", "remove one of the two")
    if not (name or issuer or node):
        raise BadInput("no command specified", "specify a COMMAND, --issuer or --node")
    if not name:
        if option_values["etag"]:
            raise BadInput("--etag requires a COMMAND")
        _cancel_all(session, _select(session, issuer, node), option_values)
        return
    reply = send(session, command_pb2.CancelCommandRequest(name=name, node=node), option_values)
    states = format_counts({field.name.upper(): count for field, count in reply.command.deliveries.ListFields()})
    scope = f" on {node}" if node else ""
    present_write(session, reply, f"cancellation of {reply.command.id} requested{scope}; now {states}")


def _select(session: Session, issuer: str | None, node: str | None) -> list[command_pb2.Command]:
    """Returns the unfinished commands that match both selections. With `node`, each has that node's delivery."""
    if issuer and not is_principal(issuer):
        raise BadInput(f"{issuer!r} is not a valid issuer", "use the form user:alice or oidc:alice@corp")
    if node:  # A misspelled node must not look like a node without commands.
        session.connection.call(node_pb2.GetNodeRequest(name=options.full_name("nodes/*", node)))
    request = command_pb2.ListCommandsRequest(principal=issuer, node=node, states=_UNFINISHED_STATES)
    commands = session.connection.fetch_all(request).commands
    return [command for command in commands if not node or command.delivery.state in _UNFINISHED_STATES]


def _cancel_all(session: Session, commands: list[command_pb2.Command], option_values: Mapping[str, Any]) -> None:
    """Cancels each command, and lists those that it cancelled. A failure does not keep the others from being tried."""
    confirm(session, sum(map(_count_unfinished, commands)), option_values)
    cancelled, receipts, failures = command_pb2.ListCommandsResponse(), [], []
    for command in commands:
        request = command_pb2.CancelCommandRequest(name=command.name, node=command.delivery.node or None)
        request_id = uuid.uuid5(uuid.NAMESPACE_URL, f"{option_values['request_id']}/{command.name}").hex
        try:
            receipts.append(send(session, request, {**option_values, "request_id": request_id}).receipt)
        except ApiError as error:
            if error.reason != "WRONG_STATE":  # Otherwise, the command has finished in the meantime.
                failures.append(error)
            session.output.warn(f"command {command.id} was not cancelled: {error.message}")
        else:
            cancelled.commands.append(command)
    present_rows(session, cancelled, _COLUMNS, cancelled.commands)
    warn_about_writes(session, receipts)
    count = format_count(len(cancelled.commands), "command")
    is_dry_run = option_values["validate_only"]
    session.output.note(
        f"{count} would be cancelled; nothing was written" if is_dry_run else f"cancellation of {count} requested"
    )
    if failures:
        raise failures[0]


def _count_unfinished(command: command_pb2.Command) -> int:
    """Returns the number of deliveries that cancelling a selected command affects."""
    return 1 if command.HasField("delivery") else command.deliveries.pending + command.deliveries.dispatched


def print_pending_work(session: Session, pending_work: command_pb2.PendingWork, consequence: str) -> None:
    """Warns about a user's unfinished commands and jobs, and says how to stop them.

    `consequence` is a sentence fragment that says what happens to them otherwise.
    """
    if not pending_work.items:
        return
    count = len(pending_work.items) + pending_work.omitted_count
    noun = "command or job" if count == 1 else "commands or jobs"
    session.output.warn(f"{count} unfinished {noun}; {consequence}")
    next_steps = []
    for item in pending_work.items:
        is_job, short_name = item.name.startswith("domains/"), options.short_name(item.name)
        kind = "job" if is_job else "command"
        session.output.note(f"{kind} {short_name}: {options.to_kebab_case(item.action)}, by {item.principal}")
        next_steps.append(
            f"rollout abort --job {short_name}" if is_job else f"command cancel --issuer {shlex.quote(item.principal)}"
        )
    if pending_work.omitted_count:
        session.output.note(f"and {pending_work.omitted_count} more")
    for next_step in dict.fromkeys(next_steps):
        session.output.note(f"to stop them, run: souverixctl {next_step}")
