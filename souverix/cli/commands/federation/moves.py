"""Moves: puts a site below another parent, and shows how far that has come."""

from __future__ import annotations

import time
from typing import Any

import click

from souverix.cli import confirmation, listing, options, verbs
from souverix.cli.commands.federation.secrets import warn_of_secrets
from souverix.cli.global_options import Format
from souverix.cli.output.times import seconds_of
from souverix.cli.requests import fill
from souverix.cli.results import Columns, present, present_rows, present_write
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput, WaitedTooLong
from souverix.formatting import counted, enum_field_name, format_duration
from souverix.settings.options import option
from souverix.v1 import move_pb2

POLL_INTERVAL_S = 0.5

COLUMNS: Columns = {
    "DOMAIN": "domain",
    "BELOW": "parent",
    "AS": "successor",
    "PHASE": "phase",
    "AGE": "start_time",
    "WAITING FOR": lambda move: move.waiting_for or "; ".join(_outstanding(move)),
}


def _outstanding(move: move_pb2.Move) -> list[str]:
    """Returns what a move that is done still waits for."""
    unconfirmed = move.open_writers and f"{', '.join(move.open_writers)} to confirm the end"
    return [each for each in (_absent(move), unconfirmed) if each]


def _absent(move: move_pb2.Move) -> str:
    if not move.absent_node_count:
        return ""
    more = ", …" if move.absent_node_count > len(move.absent_nodes) else ""
    return (
        f"{counted(move.absent_node_count, 'node')} to follow: {', '.join(move.absent_nodes)}{more}"
    )


@verbs.get.command("move")
@click.argument("domain", metavar="DOMAIN")
@listing.options(formats=[Format.CSV])
def get_move(session: Session, domain: str) -> None:
    """Show the last move of a domain, and who has not followed it yet.

    \b
    souverixctl get move zone-2
    """
    reply = session.connection.call(move_pb2.GetMoveRequest(domain=domain))
    present_rows(session, reply, COLUMNS, [reply.move])


@click.command("move", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--new-parent DOMAIN", "The new parent.", "parent")
@option("--as ID", "The id of the successor. It must be new.", "successor")
@option("--reason TEXT", "The reason, for the audit log.")
@option("--cancel", "Give the move up. This is possible until the successor exists.")
@option(
    "--close",
    "Stop waiting for former parents to confirm the end. What they have not sent is not copied.",
)
@option("--wait-for-nodes", "Also wait until all nodes have followed.")
@options.wait_timeout_option("10m")
@confirmation.yes_option
@options.change_options
def move(session: Session, **given: Any) -> None:
    """Move a site below another parent. Ask a controller above both parents.

    The domain gets a successor there, with its nodes and its declarations, and is retired. Its controller and its
    nodes follow by themselves. The move goes on if this command ends; repeat it to follow the move again.

    \b
    souverixctl federation move zone-2 --new-parent region-b --as zone-2b --dry-run
    souverixctl federation move zone-2 --new-parent region-b --as zone-2b --yes
    souverixctl federation move zone-2 --cancel
    souverixctl federation move zone-2 --close
    """
    domain = given["domain"]
    if given["cancel"] and given["close"]:
        raise BadInput("--cancel and --close exclude each other", "give one of them")
    if given["cancel"]:
        cancel = move_pb2.CancelMoveRequest()
        fill(cancel, given)
        present_write(
            session, session.connection.call(cancel), f"the move of {domain} is cancelled"
        )
        return
    if given["close"]:
        close = move_pb2.CloseMoveRequest()
        fill(close, given)
        present_write(session, session.connection.call(close), f"the move of {domain} is closed")
        return
    if not (given["parent"] and given["successor"]):
        raise BadInput(
            "a move needs --new-parent and --as", "name the new parent, and the successor"
        )
    request = move_pb2.StartMoveRequest()
    fill(request, given)
    preview = confirmation.dry_run(session, request)
    for effect in preview.effects if session.output.is_table or not given["validate_only"] else ():
        session.output.note(effect, "")
    warn_of_secrets(session, domain)
    if given["validate_only"]:
        present_write(session, preview, "")
        return
    confirmation.confirm(session, preview.node_count, given)
    session.connection.call(request)
    reply = _follow(session, domain, given["wait_for_nodes"], seconds_of(given["wait_timeout"]))

    def show() -> None:
        session.output.line(f"{domain} is below {request.parent} now, as {request.successor}")
        for awaited in _outstanding(reply.move):
            session.output.note(f"waiting for {awaited}; see: souverixctl get move {domain}")

    present(session, reply, show)


def _follow(
    session: Session, domain: str, with_nodes: bool, timeout_s: float
) -> move_pb2.GetMoveResponse:
    """Prints each step until the move is done. Raises `WaitedTooLong`, `BadInput` and `Refused`."""
    deadline_s, shown = time.monotonic() + timeout_s, ""
    while True:
        reply: move_pb2.GetMoveResponse = session.connection.call(
            move_pb2.GetMoveRequest(domain=domain)
        )
        if reply.move.phase == move_pb2.MOVE_PHASE_CANCELLED:
            raise BadInput(f"somebody has cancelled the move of {domain}", "it stays where it was")
        awaited = reply.move.waiting_for or (_absent(reply.move) if with_nodes else "")
        if not awaited:
            return reply
        if (step := f"{enum_field_name(reply.move, 'phase')}: waiting for {awaited}") != shown:
            session.output.note(shown := step)
        if time.monotonic() >= deadline_s:
            raise WaitedTooLong(
                f"the move of {domain} still waits for {awaited} after {format_duration(timeout_s)}",
                "it goes on; repeat the command to follow it",
            )
        time.sleep(POLL_INTERVAL_S)
