"""Conflicts: concurrent writes of the same key, and how to restore a losing value."""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.listing import send_list, send_watch
from souverix.cli.output.table import Minor
from souverix.cli.requests import send
from souverix.cli.results import Columns, columns_of, present_details, present_write
from souverix.cli.session import Session, Verbs
from souverix.settings.options import option
from souverix.v1 import conflict_pb2


def _winner(conflict: conflict_pb2.Conflict) -> str:
    winners = [f"{each.controller}:{each.sequence}" for each in conflict.values if each.winner]
    return "".join(winners[:1])


COLUMNS: Columns = {
    "CONFLICT": lambda conflict: conflict.name.removeprefix("conflicts/"),
    **columns_of("domain", "resource", "aspect"),
    Minor("VALUES"): lambda conflict: str(len(conflict.values)),
    "WINNER": _winner,
    "WHY": "win_reason",
    "STATE": "state",
    Minor("RECORDED"): "record_time",
}

group = Verbs(
    "conflicts",
    help="Concurrent writes of the same key. All values are kept. The domain's conflict strategy decides which"
    " one wins: the latest, or that of the master-of-record.\n\n"
    "\b\n"
    "souverixctl conflicts list --open",
)
_conflict = options.name_argument("conflicts/*", "CONFLICT")


@group.command("list")
@options.domain_option
@option("--open", "Only unresolved conflicts.", "states", flag_value="OPEN")
@options.as_of_option
@options.limit_option
def list_conflicts(session: Session, **given: Any) -> None:
    """List recorded conflicts, newest first.

    \b
    souverixctl conflicts list --open
    souverixctl conflicts list --open --as-of 2h
    """
    send_list(session, conflict_pb2.ListConflictsRequest(), given, COLUMNS, "no conflicts")


@group.command("show")
@_conflict
def show_conflict(session: Session, name: str) -> None:
    """Show one conflict: who wrote what, where and when, and why a value won.

    \b
    souverixctl conflicts show 51ab…
    """
    reply = session.connection.call(conflict_pb2.GetConflictRequest(name=name))
    present_details(session, reply, reply.conflict)
    if session.output.is_table:
        id = name.removeprefix("conflicts/")
        session.output.note(
            f"to restore a losing value: souverixctl conflicts restore {id} --controller CONTROLLER --sequence SEQUENCE"
        )


@group.command("watch")
@options.domain_option
def watch_conflicts(session: Session, **given: Any) -> None:
    """Show open conflicts, then each new or resolved one, until interrupted.

    \b
    souverixctl conflicts watch --domain edge-zone-a1
    """
    send_watch(session, conflict_pb2.WatchConflictsRequest(), given, COLUMNS)


@group.command("restore")
@_conflict
@option("--controller CONTROLLER", "Controller that wrote the value to restore.", required=True)
@option(
    "--sequence N",
    "SEQUENCE of the value in `conflicts show`. Required if the controller wrote several of the values.",
    type=click.IntRange(min=0),
)
@options.change_options
def restore(session: Session, **given: Any) -> None:
    """Restore a losing value. It replaces all concurrent values and resolves the conflict.

    With --etag, this fails with exit code 4 if another value has arrived since you read that etag.

    \b
    souverixctl conflicts restore 51ab… --controller edge-zone-a1-control
    """
    reply = send(session, conflict_pb2.RestoreConflictValueRequest(), given)
    done = f"value of {given['controller']} restored in {reply.conflict.resource}"
    present_write(session, reply, done)


verbs.get.add_command(list_conflicts, "conflicts")
verbs.get.add_command(show_conflict, "conflict")
verbs.describe.add_command(show_conflict, "conflict")
verbs.watch.add_command(watch_conflicts, "conflicts")
