"""Commands that show conflicts and automatic merges, resolve conflicts, and store merged values."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import click

from souverix.cli import completion, options, verbs
from souverix.cli.confirmation import Subtree, confirm, needs_prompt, yes_option
from souverix.cli.output.table import Minor
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, build_field_columns, present_details, present_write, show_table
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import aspect_names, conflict_pb2


def _format_winner(field: str, conflict: conflict_pb2.Conflict) -> str:
    if conflict.state == conflict_pb2.CONFLICT_STATE_RESOLVED:
        return "(merged)" if conflict.merged else "(superseded)"
    if conflict.violation and not conflict.win_reason:
        return "(invalid)"
    field_winners = {contested.winning_controller for contested in conflict.fields}
    winners = (value for value in conflict.values if value.winner or value.controller in field_winners)
    return ",".join(dict.fromkeys(getattr(value, field) for value in winners))


def _format_fields(conflict: conflict_pb2.Conflict) -> str:
    """Returns the first contested field without its aspect, and the number of further fields."""
    if not conflict.fields:
        return ""
    first_field = conflict.fields[0].field.removeprefix(f"{conflict.aspect}.")
    return f"{first_field} +{len(conflict.fields) - 1}" if conflict.fields[1:] else first_field


COLUMNS: Columns = {
    "CONFLICT": lambda conflict: conflict.name.removeprefix("conflicts/"),
    **build_field_columns("domain", "resource", "aspect"),
    Minor("VALUES"): lambda conflict: str(len(conflict.values)),
    "WINNER": partial(_format_winner, "controller"),
    "REASON": "win_reason",
    "STATE": "state",
    "FIELDS": _format_fields,
    Minor("RECORDED"): "record_time",
    Minor("WINNING EVENT"): partial(_format_winner, "event"),
}

FIELD_COLUMNS: Columns = {
    "CONTESTED FIELD": "field",
    "IN EFFECT": "winning_controller",
    "OVERRULED": "overruled_controllers",
    "REASON": "win_reason",
}

RESOLVED_FIELD_COLUMNS: Columns = {
    "CONTESTED FIELD": "field",
    "VALUE IN EFFECT": "value",
    "FROM": lambda field: ",".join(field.controllers) or "(a later edit)",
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
    "Concurrent changes to different fields are merged automatically, and are listed as (merged). A "
    "conflict is open while a change is overruled. Conflicts are listed newest first. A watch starts "
    "with the open conflicts.",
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
    details = deepcopy(conflict)
    details.ClearField("fields")  # They get a table.
    present_details(session, reply, details)
    output, comparison = session.output, reply.comparison
    if not output.is_table:
        return
    output.line()
    if comparison.current_fields:
        show_table(session, RESOLVED_FIELD_COLUMNS, comparison.current_fields)
        output.line()
    elif conflict.fields:
        is_open = conflict.state == conflict_pb2.CONFLICT_STATE_OPEN
        show_table(session, FIELD_COLUMNS if is_open else {"CONTESTED FIELD": "field"}, conflict.fields)
        output.line()
    if comparison.base_retained:
        rows = [(side.controller, *row) for side in comparison.sides for row in _build_diff_rows(side.diff)]
        rows += [("(current value)", *row) for row in _build_diff_rows(comparison.current)]
        output.table(("CHANGED AT", *DIFF_HEADERS), rows, "")
    else:
        output.line(f"cannot determine the changes: {comparison.base_blocker or comparison.merge_blocker}")
    output.note("to see a value's event: souverixctl get event-log EVENT")
    if conflict.merged:
        output.line("merged automatically: no change was overruled")
        return
    if conflict.state != conflict_pb2.CONFLICT_STATE_OPEN:
        resolution = comparison.resolution or "a later write superseded it"
        output.line(f"resolved: {'' if conflict.fields else 'the winner above was provisional; '}{resolution}")
        return
    command = f"souverixctl set conflict {options.short_name(name)}"
    if comparison.HasField("merged"):
        output.note(f"to keep both: {command} --keep-both")
    elif comparison.base_retained and not conflict.fields:
        output.line(f"cannot keep both: {comparison.merge_blocker}")
    if conflict.aspect == aspect_names.AUTHORITY:
        output.note(f"to resolve it: souverixctl federation transfer-authority {conflict.domain} --to CONTROLLER")
    else:
        needs_sequence = len({value.controller for value in conflict.values}) < len(conflict.values)
        goal = "to decide the contested fields" if conflict.fields else "to keep one value"
        output.note(f"{goal}: {command} --winner CONTROLLER{' --sequence SEQUENCE' if needs_sequence else ''}")


def _build_diff_rows(diff: conflict_pb2.ConflictDiff) -> list[tuple[str, str, str]]:
    rows = [(change.field, change.old_value, change.new_value) for change in diff.changes]
    if diff.omitted_change_count:
        rows.append((f"({format_count(diff.omitted_change_count, 'more change')})", "", ""))
    return rows


@verbs.set_.command("conflict")
@click.argument(
    "names",
    metavar="[CONFLICT]...",
    nargs=-1,
    callback=lambda _context, _argument, texts: [
        options.full_name(CONFLICTS.names, text, CONFLICTS.list_command) for text in texts
    ],
    shell_complete=completion.name_completer(CONFLICTS.names),
)
@option("--keep-both", "Write one value with the changes from all sides. Fails if they overlap.")
@option(
    "--all",
    "With --keep-both, store every automatically merged value that is not stored yet. Open conflicts are not changed.",
    "selects_all",
)
@option("--winner CONTROLLER", "Controller whose version of the contested fields to keep.", "controller")
@option(
    "--sequence N",
    "Sequence number of the value, as shown by `describe conflict`. Required if the controller wrote "
    "more than one of the values.",
    type=click.IntRange(min=0),
)
@yes_option
@options.change_options
def resolve_conflicts(
    session: Session, names: Sequence[str], keep_both: bool, selects_all: bool, **option_values: Any
) -> None:
    """Resolve a conflict by merging the changes or choosing one side.

    Exits with code 4 if the conflict is already resolved, or its changes cannot be merged. If one of several conflicts
    is rejected, the others are still resolved. Run --keep-both --all before a rollback to 0.1.0.

    \b
    souverixctl set conflict 51ab… --winner edge-zone-a1-control
    souverixctl set conflict 51ab… 7c02… --keep-both
    souverixctl set conflict --keep-both --all
    """
    if keep_both == bool(option_values["controller"]) or (keep_both and option_values["sequence"] is not None):
        raise BadInput(
            "exactly one resolution method is required",
            "use either --keep-both, or --winner with an optional --sequence",
        )
    if selects_all == bool(names) or (selects_all and not keep_both):
        raise BadInput("exactly one selection is required", "name the conflicts, or use --keep-both --all")
    if len(names) != 1 and (option_values["etag"] or option_values["sequence"] is not None):
        raise BadInput("--etag and --sequence apply to a single conflict", "name exactly one conflict")
    if selects_all:
        _store_all_merges(session, option_values)
        return
    conflicts = [CONFLICTS.fetch(session, name)[1] for name in dict.fromkeys(names)]
    for domain in sorted({conflict.domain for conflict in conflicts if _can_change_many_nodes(conflict)}):
        node_count = Subtree(domain).count(session)
        if session.output.is_table and needs_prompt(node_count, option_values):
            _preview(session, [conflict for conflict in conflicts if conflict.domain == domain], option_values)
        confirm(session, node_count, option_values)
    if len(conflicts) == 1:
        _resolve(session, conflicts[0], {**option_values, "name": names[0]})
    else:
        _resolve_each(session, conflicts, option_values)


def _store_all_merges(session: Session, option_values: Mapping[str, Any]) -> None:
    """Stores the merged values that exist only as concurrent writes. Raises `ClientError` if any of them remains."""
    merges = session.connection.fetch_all(conflict_pb2.ListConflictsRequest(unstored_merges_only=True))
    open_request = conflict_pb2.ListConflictsRequest(states=[conflict_pb2.CONFLICT_STATE_OPEN], page_size=1)
    if open_count := session.connection.call(open_request).total_size:
        session.output.warn(
            f"--all skips {format_count(open_count, 'open conflict')}; before a rollback, resolve everything in "
            "`souverixctl get conflicts --open`"
        )
    _resolve_each(session, merges.conflicts, option_values)
    if merges.unrecorded_merge_count:
        raise ClientError(
            f"cannot store {format_count(merges.unrecorded_merge_count, 'merged value')} that the master-of-record has "
            "not recorded yet",
            "sync with the master-of-record, and run the command again",
        )
    if not merges.conflicts:
        session.output.note("every merged value is already stored")


def _resolve_each(
    session: Session, conflicts: Sequence[conflict_pb2.Conflict], option_values: Mapping[str, Any]
) -> None:
    """Resolves each conflict with a write of its own. Raises the first rejection after it has tried them all."""
    rejections = []
    for conflict in conflicts:
        conflict_id = options.short_name(conflict.name)
        request_id = f"{option_values['request_id']}-{conflict_id}"
        try:
            _resolve(session, conflict, {**option_values, "name": conflict.name, "request_id": request_id})
        except ApiError as error:
            if error.outcome_unknown or error.is_retryable_elsewhere:
                raise
            session.output.warn(f"conflict {conflict_id} of {conflict.resource} is unchanged: {error.message}")
            rejections.append(error)
    if rejections:
        raise rejections[0]


def _preview(session: Session, conflicts: Sequence[conflict_pb2.Conflict], option_values: Mapping[str, Any]) -> None:
    """Shows what resolving each conflict would change. A rejection is only a warning, so that the others proceed."""
    for conflict in conflicts:
        session.output.line(f"changes to {conflict.resource}:")
        try:
            _send_resolution(session, {**option_values, "name": conflict.name, "validate_only": True, "request_id": ""})
        except ApiError as error:
            session.output.warn(f"cannot preview conflict {options.short_name(conflict.name)}: {error.message}")


def _resolve(session: Session, conflict: conflict_pb2.Conflict, option_values: Mapping[str, Any]) -> None:
    reply = _send_resolution(session, option_values)
    if controller := option_values["controller"]:
        outcome = f"conflict resolved: value of {controller} restored"
    elif reply.already_stored:
        outcome = "merged value already stored"
    else:
        outcome = "merged value stored" if conflict.merged else "conflict resolved: changes merged"
    present_write(session, reply, f"{outcome} in {conflict.resource}")


def _send_resolution(session: Session, option_values: Mapping[str, Any]) -> Any:
    """Sends the request for --winner or --keep-both, prints its changes, and returns the reply. Raises `ApiError`."""
    reply: Any
    if option_values["controller"]:
        reply = send(session, conflict_pb2.RestoreConflictValueRequest(), option_values)
        diff, empty_note = reply.diff, "no field changes: this value is in effect" if reply.HasField("diff") else ""
    else:
        reply = send(session, conflict_pb2.MergeConflictRequest(), option_values)
        diff, empty_note = reply.merged, "no field changes" if reply.already_stored else ""
    if session.output.is_table and (diff.changes or empty_note):
        session.output.table(DIFF_HEADERS, _build_diff_rows(diff), empty_note)
    return reply


def _can_change_many_nodes(conflict: conflict_pb2.Conflict) -> bool:
    """Returns whether a resolution can change a policy, rollout or domain spec, which apply to a whole subtree."""
    if conflict.merged:  # The merged value is already in effect.
        return False
    path = conflict.resource.removeprefix(f"domains/{conflict.domain}/")
    return path.startswith(("policies/", "rollouts/")) or conflict.aspect == aspect_names.DOMAIN_SPEC
