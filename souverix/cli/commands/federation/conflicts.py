"""Commands that show and resolve conflicts, which are concurrent writes to the same key."""

from functools import partial
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.confirmation import Subtree, confirm, yes_option
from souverix.cli.output.table import Minor
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, build_field_columns, present_details, present_write
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import aspect_names, conflict_pb2


def _format_winner(field: str, conflict: conflict_pb2.Conflict) -> str:
    if conflict.state == conflict_pb2.CONFLICT_STATE_RESOLVED:
        return "(superseded)"
    return next((getattr(value, field) for value in conflict.values if value.winner), "")


COLUMNS: Columns = {
    "CONFLICT": lambda conflict: conflict.name.removeprefix("conflicts/"),
    **build_field_columns("domain", "resource", "aspect"),
    Minor("VALUES"): lambda conflict: str(len(conflict.values)),
    "WINNER": partial(_format_winner, "controller"),
    "REASON": "win_reason",
    "STATE": "state",
    Minor("RECORDED"): "record_time",
    Minor("WINNING EVENT"): partial(_format_winner, "event"),
}

DIFF_HEADERS = ("FIELD", "FROM", "TO")

CONFLICTS = Resource(
    message=conflict_pb2.Conflict,
    noun="conflict",
    plural="conflicts",
    names="conflicts/*",
    metavar="CONFLICT",
    example="51ab…",
    columns=COLUMNS,
    filters=(option("--open", "Show only unresolved conflicts.", "states", flag_value="OPEN"), options.as_of_option),
)
CONFLICTS.add_get(
    "A conflict occurs when the same key is written concurrently. All values are retained, and the "
    "domain's conflict strategy picks one as the winner. Conflicts are listed newest first. A watch "
    "starts with the open conflicts.",
    example="--open",
)
add_wait(CONFLICTS, "state=RESOLVED")


@verbs.describe.command("conflict")
@CONFLICTS.argument
def describe_conflict(session: Session, name: str) -> None:
    """Show the values of a conflict, why one of them won, and what each side changed.

    \b
    souverixctl describe conflict 51ab…
    """
    reply, conflict = CONFLICTS.fetch(session, name)
    present_details(session, reply, conflict)
    output, comparison = session.output, reply.comparison
    if not output.is_table:
        return
    output.line()
    if comparison.base_retained:
        rows = [(side.controller, *row) for side in comparison.sides for row in _build_diff_rows(side.diff)]
        rows += [("(current value)", *row) for row in _build_diff_rows(comparison.current)]
        output.table(("CHANGED AT", *DIFF_HEADERS), rows, "")
    else:
        output.line(f"cannot determine the changes: {comparison.merge_blocker}")
    output.note("to see a value's event: souverixctl get event-log EVENT")
    if conflict.state != conflict_pb2.CONFLICT_STATE_OPEN:
        resolution = comparison.resolution or "a later write superseded it"
        output.line(f"resolved: the winner above was provisional; {resolution}")
        return
    command = f"souverixctl set conflict {options.short_name(name)}"
    if comparison.HasField("merged"):
        output.note(f"to keep both: {command} --keep-both")
    elif comparison.base_retained:
        output.line(f"cannot keep both: {comparison.merge_blocker}")
    if conflict.aspect == aspect_names.AUTHORITY:
        output.note(f"to resolve it: souverixctl federation transfer-authority {conflict.domain} --to CONTROLLER")
    else:
        needs_sequence = len({value.controller for value in conflict.values}) < len(conflict.values)
        output.note(
            f"to keep one value: {command} --winner CONTROLLER{' --sequence SEQUENCE' if needs_sequence else ''}"
        )


def _build_diff_rows(diff: conflict_pb2.ConflictDiff) -> list[tuple[str, str, str]]:
    rows = [(change.field, change.old_value, change.new_value) for change in diff.changes]
    if diff.omitted_change_count:
        rows.append((f"({format_count(diff.omitted_change_count, 'more change')})", "", ""))
    return rows


@verbs.set_.command("conflict")
@CONFLICTS.argument
@option("--keep-both", "Merge the changes from all sides. Fails if they overlap.")
@option("--winner CONTROLLER", "Controller that wrote the value to restore.", "controller")
@option(
    "--sequence N",
    "Sequence number of the value, as shown by `describe conflict`. Required if the controller wrote "
    "more than one of the values.",
    type=click.IntRange(min=0),
)
@yes_option
@options.change_options
def resolve_conflict(session: Session, keep_both: bool, **option_values: Any) -> None:
    """Resolve a conflict by merging the changes or choosing one value.

    Exits with code 4 if the value has been written again since the conflict was recorded.

    \b
    souverixctl set conflict 51ab… --keep-both
    souverixctl set conflict 51ab… --winner edge-zone-a1-control
    """
    if keep_both == bool(option_values["controller"]) or (keep_both and option_values["sequence"] is not None):
        raise BadInput(
            "exactly one resolution method is required",
            "use either --keep-both, or --winner with an optional --sequence",
        )
    _, conflict = CONFLICTS.fetch(session, option_values["name"])
    if _can_change_many_nodes(conflict):
        confirm(session, Subtree(conflict.domain).count(session), option_values)
    if keep_both:
        merge = send(session, conflict_pb2.MergeConflictRequest(), option_values)
        if session.output.is_table:
            session.output.table(DIFF_HEADERS, _build_diff_rows(merge.merged), "")
        present_write(session, merge, f"conflict resolved: changes merged in {conflict.resource}")
        return
    reply = send(session, conflict_pb2.RestoreConflictValueRequest(), option_values)
    outcome = f"conflict resolved: value of {option_values['controller']} restored in {reply.conflict.resource}"
    present_write(session, reply, outcome)


def _can_change_many_nodes(conflict: conflict_pb2.Conflict) -> bool:
    """Returns whether the conflict is in a policy, rollout or domain spec, all of which apply to a whole subtree."""
    path = conflict.resource.removeprefix(f"domains/{conflict.domain}/")
    return path.startswith(("policies/", "rollouts/")) or conflict.aspect == aspect_names.DOMAIN_SPEC
