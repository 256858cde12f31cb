"""Commands that move a domain to a new parent and show the move's progress."""

import time
from typing import Any

import click

from souverix.cli import confirmation, listing, options, verbs
from souverix.cli.commands.federation.secrets import warn_about_exposed_secrets
from souverix.cli.global_options import Format
from souverix.cli.output.times import duration_seconds
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, present, present_rows, present_write
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput, WaitedTooLong
from souverix.formatting import enum_field_name, format_count, format_duration
from souverix.settings.options import option
from souverix.v1 import move_pb2

POLL_INTERVAL_S = 0.5

COLUMNS: Columns = {
    "DOMAIN": "domain",
    "NEW PARENT": "parent",
    "SUCCESSOR": "successor",
    "PHASE": "phase",
    "AGE": "start_time",
    "WAITING FOR": lambda move: move.waiting_for or "; ".join(_describe_pending_work(move)),
}


def _describe_pending_work(move: move_pb2.Move) -> list[str]:
    """Lists the node migrations and retirement confirmations that are still pending after a domain move."""
    pending_confirmations = move.open_writers and f"{', '.join(move.open_writers)} to confirm the retirement"
    return [description for description in (_describe_pending_nodes(move), pending_confirmations) if description]


def _describe_pending_nodes(move: move_pb2.Move) -> str:
    if not move.absent_node_count:
        return ""
    ellipsis = ", …" if move.absent_node_count > len(move.absent_nodes) else ""
    return f"{format_count(move.absent_node_count, 'node')} to migrate: {', '.join(move.absent_nodes)}{ellipsis}"


@verbs.get.command("move")
@click.argument("domain", metavar="DOMAIN")
@listing.options(formats=[Format.CSV])
def get_move(session: Session, domain: str) -> None:
    """Show the progress of a domain's most recent move.

    \b
    souverixctl get move zone-2
    """
    reply = session.connection.call(move_pb2.GetMoveRequest(domain=domain))
    present_rows(session, reply, COLUMNS, [reply.move])


@click.command("move", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--new-parent DOMAIN", "The new parent domain.", "parent")
@option("--as ID", "ID of the successor domain to create. The ID must never have been used.", "successor")
@option("--reason TEXT", "Reason to record in the audit log.")
@option("--cancel", "Cancel the move. Only possible before the successor domain has been created.")
@option(
    "--close",
    "Stop waiting for former parents to confirm the old domain's retirement. Writes that they have "
    "not sent yet are not copied to the successor.",
)
@option("--wait-for-nodes", "Also wait until all nodes have migrated.")
@options.wait_timeout_option("10m")
@confirmation.yes_option
@options.change_options
def move(session: Session, **option_values: Any) -> None:
    """Move a site to a new parent domain.

    Run this command against a controller that is upstream of both parents. The move creates a successor domain with the
    same nodes and resources under the new parent, and retires the old domain. The site's controller and nodes migrate
    automatically. If you interrupt this command, the move continues; run it again to resume watching.

    \b
    souverixctl federation move zone-2 --new-parent region-b --as zone-2b --dry-run
    souverixctl federation move zone-2 --new-parent region-b --as zone-2b --yes
    souverixctl federation move zone-2 --cancel
    souverixctl federation move zone-2 --close
    """
    domain = option_values["domain"]
    if option_values["cancel"] and option_values["close"]:
        raise BadInput("--cancel and --close are mutually exclusive")
    if option_values["cancel"]:
        cancel_request = move_pb2.CancelMoveRequest()
        apply_options(cancel_request, option_values)
        present_write(session, session.connection.call(cancel_request), f"move of {domain} cancelled")
        return
    if option_values["close"]:
        close_request = move_pb2.CloseMoveRequest()
        apply_options(close_request, option_values)
        present_write(session, session.connection.call(close_request), f"move of {domain} closed")
        return
    if not (option_values["parent"] and option_values["successor"]):
        raise BadInput("--new-parent and --as are required to start a move")
    request = move_pb2.StartMoveRequest()
    apply_options(request, option_values)
    preview = confirmation.dry_run(session, request)
    for effect in preview.effects if session.output.is_table or not option_values["validate_only"] else ():
        session.output.note(effect, "")
    warn_about_exposed_secrets(session, domain)
    if option_values["validate_only"]:
        present_write(session, preview, "")
        return
    confirmation.confirm(session, preview.node_count, option_values)
    session.connection.call(request)
    reply = _wait_for_move(
        session, domain, option_values["wait_for_nodes"], duration_seconds(option_values["wait_timeout"])
    )

    def show() -> None:
        session.output.line(f"{domain} moved under {request.parent} as {request.successor}")
        for waiting_for in _describe_pending_work(reply.move):
            session.output.note(f"waiting for {waiting_for}; see: souverixctl get move {domain}")

    present(session, reply, show)


def _wait_for_move(session: Session, domain: str, wait_for_nodes: bool, timeout_s: float) -> move_pb2.GetMoveResponse:
    """Prints progress until the move completes. Raises `WaitedTooLong`, `BadInput` or `ApiError`."""
    deadline_s, last_status = time.monotonic() + timeout_s, ""
    while True:
        reply: move_pb2.GetMoveResponse = session.connection.call(move_pb2.GetMoveRequest(domain=domain))
        if reply.move.phase == move_pb2.MOVE_PHASE_CANCELLED:
            raise BadInput(f"the move of {domain} was cancelled; the domain keeps its current parent")
        waiting_for = reply.move.waiting_for or (_describe_pending_nodes(reply.move) if wait_for_nodes else "")
        if not waiting_for:
            return reply
        if (status := f"{enum_field_name(reply.move, 'phase')}: waiting for {waiting_for}") != last_status:
            session.output.note(last_status := status)
        if time.monotonic() >= deadline_s:
            raise WaitedTooLong(
                f"timed out after {format_duration(timeout_s)}: the move of {domain} is still waiting "
                f"for {waiting_for}",
                "the move continues in the background; run the command again to keep waiting",
            )
        time.sleep(POLL_INTERVAL_S)
