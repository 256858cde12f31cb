"""Conflicts: concurrent writes of the same key, and how to restore a losing value."""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.confirmation import Subtree, confirm, yes_option
from souverix.cli.output.table import Minor
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, columns_of, present_details, present_write
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.settings.options import option
from souverix.v1 import aspect_names, conflict_pb2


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

CONFLICTS = Resource(
    message=conflict_pb2.Conflict,
    noun="conflict",
    plural="conflicts",
    names="conflicts/*",
    metavar="CONFLICT",
    example="51ab…",
    columns=COLUMNS,
    filters=(
        option("--open", "Only unresolved conflicts.", "states", flag_value="OPEN"),
        options.as_of_option,
    ),
)
CONFLICTS.add_get(
    "A conflict has concurrent writes of the same key. All values are kept, and the domain's conflict strategy decides"
    " which one wins. The newest conflicts come first. A watch begins with the open ones.",
    example="--open",
)
add_wait(CONFLICTS, "state=RESOLVED")


@verbs.describe.command("conflict")
@CONFLICTS.argument
def describe_conflict(session: Session, name: str) -> None:
    """Show who wrote what in a conflict, where and when, and why a value won.

    \b
    souverixctl describe conflict 51ab…
    """
    present_details(session, *CONFLICTS.fetch(session, name))
    if session.output.is_table:
        id = options.short_name(name)
        session.output.note(
            f"to restore a losing value: souverixctl set conflict {id} --winner CONTROLLER --sequence SEQUENCE"
        )


@verbs.set_.command("conflict")
@CONFLICTS.argument
@option(
    "--winner CONTROLLER",
    "Controller that wrote the value to restore.",
    "controller",
    required=True,
)
@option(
    "--sequence N",
    "SEQUENCE of the value in `describe conflict`. Required if the controller wrote several of the values.",
    type=click.IntRange(min=0),
)
@yes_option
@options.change_options
def restore(session: Session, **given: Any) -> None:
    """Resolve a conflict by restoring one of its values, which replaces all of them.

    With --etag, this fails with exit code 4 if another value has arrived since you read that etag.

    \b
    souverixctl set conflict 51ab… --winner edge-zone-a1-control
    """
    _, conflict = CONFLICTS.fetch(session, given["name"])
    if _can_change_many_nodes(conflict):
        confirm(session, Subtree(conflict.domain).count(session), given)
    reply = send(session, conflict_pb2.RestoreConflictValueRequest(), given)
    done = f"value of {given['controller']} restored in {reply.conflict.resource}"
    present_write(session, reply, done)


def _can_change_many_nodes(conflict: conflict_pb2.Conflict) -> bool:
    """Tells whether it is about a policy, a rollout or the spec of a domain, which apply to a whole subtree."""
    path = conflict.resource.removeprefix(f"domains/{conflict.domain}/")
    return (
        path.startswith(("policies/", "rollouts/")) or conflict.aspect == aspect_names.DOMAIN_SPEC
    )
