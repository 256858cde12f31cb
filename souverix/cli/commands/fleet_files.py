"""`souverixctl diff`, `apply` and `export`, which manage the fleet declaratively.

See docs/use/gitops.md.
"""

import json
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click

from souverix.cli import options
from souverix.cli.commands.declarations import KINDS, Declaration, read_declarations, serialize_resource
from souverix.cli.commands.federation.domains import DOMAINS
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet.policy_plan import format_plan
from souverix.cli.commands.fleet_changes import (
    Plan,
    ResourceChange,
    count_affected_nodes,
    list_resources,
    list_steps,
    plan_changes,
)
from souverix.cli.commands.fleet_dry_run import dry_run
from souverix.cli.commands.fleet_rollouts import find_prune_blockers, find_unfinished_rollouts
from souverix.cli.commands.held_components import HeldComponent, fetch_held_components, show_held_components
from souverix.cli.commands.hidden_values import fetch_hidden_values, show_hidden_values
from souverix.cli.commands.node_batches import BatchingWriter
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.confirmation import MAX_NODES_WITHOUT_PROMPT, confirm, yes_option
from souverix.cli.errors import ManualChangeKept
from souverix.cli.exit_codes import ExitCode
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.output import as_document, styled
from souverix.cli.placement_warnings import warn_about_child_controllers
from souverix.cli.results import scoped_id, warn_about_writes
from souverix.cli.session import Session, Verb
from souverix.client import audit_reason
from souverix.client.errors import MANUAL_CHANGE, ClientError
from souverix.client.rollouts import describe_not_updated, is_rollout_stopped
from souverix.formatting import enum_field_name, format_count
from souverix.manual_changes import APPLY_CLIENT, TAKE_OVER_CLIENT
from souverix.settings.options import combined, option
from souverix.v1 import policy_pb2, receipt_pb2, rollout_pb2

#: Maximum printed length of a value, in characters. Certificates and signatures are longer.
MAX_VALUE_LENGTH = 120

#: The diff symbol and colour for each action.
ACTION_STYLES = {"create": ("+", "green"), "change": ("~", "yellow"), "delete": ("-", "red")}

#: Maximum number of changes that a policy's plan names as ignored.
MAX_IGNORED_SUBJECTS = 20

#: The kinds of resources that a policy's plan depends on, but reads only in their current state.
_PLAN_INPUTS = (DOMAINS, NODES)

#: The kinds whose IDs cannot be reused.
_UNRESTORABLE_KINDS = (DOMAINS, NODES)

_SKIPPED_PRUNE = "not pruned, because another change is refused"

_diff_options = combined(
    option(
        "-f --file DIR",
        "A YAML or JSON file, a directory of such files, or - for standard input. "
        "Hidden files are skipped. Repeatable.",
        "paths",
        multiple=True,
        required=True,
        type=options.FILE,
    ),
    option(
        "--prune",
        "Delete resources that have the owner declared in the files but no longer appear in them. By "
        "default, nothing is deleted.",
    ),
    option(
        "--take-over",
        "Overwrite manual changes and open conflicts, and take ownership of resources that have a different owner.",
    ),
)


class _Undelivered(NamedTuple):
    """What keeps the values of applied resources from their nodes."""

    hidden: policy_pb2.FindHiddenValuesResponse = policy_pb2.FindHiddenValuesResponse()
    held: Sequence[HeldComponent] = ()

    @property
    def is_empty(self) -> bool:
        return not (self.hidden.hidden_value_count or self.held)


def _fetch_undelivered(session: Session, owner: str, declarations: Sequence[Declaration]) -> _Undelivered:
    return _Undelivered(fetch_hidden_values(session, owner, declarations), fetch_held_components(session, declarations))


@click.command("diff", cls=Verb)
@_diff_options
@option("--thorough", "Examine up to 4,000 distinct nodes for each plan. Default: 200.")
def diff(session: Session, paths: Sequence[Path], prune: bool, take_over: bool, thorough: bool) -> None:
    """Show what `apply` would change, field by field.

    The controller checks the changes in a dry run, which needs only the viewer role. Each changed policy is followed by
    its rollout plan. Open conflicts, and policies that are degraded or still rolling out, are also listed.

    The exit code is 0 if there are no changes, 9 if there are changes or open conflicts, and 11 if there are neither
    but a rollout is paused or aborted. It is 2 if a file is invalid, and 1 if `apply` would refuse a change for another
    reason than a manual change.

    Values that an unmanaged policy or node override hides are listed too, and so are components that a safety check
    holds. If nothing else differs, the exit code is 14.

    \b
    souverixctl diff -f fleet/
    """
    owner, declarations = read_declarations(paths, prune=prune)
    plan = plan_changes(session, owner, declarations, prune=prune, take_over=take_over)
    with audit_reason("", TAKE_OVER_CLIENT if take_over else APPLY_CLIENT):
        plan = dry_run(session, plan, thorough=thorough)
    undelivered = _fetch_undelivered(session, owner, declarations)
    rollouts = _show_plan(session, declarations, plan, undelivered)
    if errors := [change.error for change in plan.changes if change.error and not _is_manual_change(change.error)]:
        summary = f"{len(errors)} of {format_count(len(plan.changes), 'change')} cannot be applied"
        raise ClientError(summary, errors[0].next_step)
    if plan.changes or plan.conflicts:
        raise click.exceptions.Exit(ExitCode.DIFFERENT)
    if any(map(is_rollout_stopped, rollouts)):
        raise click.exceptions.Exit(ExitCode.STOPPED)
    if not undelivered.is_empty:
        raise click.exceptions.Exit(ExitCode.HIDDEN)


@click.command("apply", cls=Verb)
@_diff_options
@yes_option
@options.metadata_reason_option
def apply(session: Session, paths: Sequence[Path], prune: bool, take_over: bool, yes: bool) -> None:
    """Make the fleet match the files in a directory. The changes are printed first, as with `diff`.

    Each document declares one resource, in the format that `export` writes. A policy document replaces the policy's
    entire spec. For other resources, omitted fields are left unchanged and `null` clears a field. Etags and other
    output fields of `get … -o yaml` are ignored, but an `authority` block is an error.

    A domain with a `controller` block waits for its own controller to join. The block holds the level, autonomy and
    sync strategy. The parent, the level and whether there is a controller are set only when the domain is created.

    A document such as `owner: network-team` sets the owner of all resources in the files, which is recorded in the
    souverix/owner label. --prune deletes only that owner's resources, and files with a different owner cannot change
    them. An enrolled node is never pruned; decommission it first. Neither is a domain that has or awaits its own
    controller; use `federation retire`. If any change is refused or fails, nothing is pruned.

    If the controller's dry run finds an invalid resource, nothing is changed, and the exit code is 2.

    A policy is pruned only after the other policies for its nodes that declare the same components have finished
    rolling out. The command does not wait for rollouts or deferred prunes, and they do not affect its exit code.

    A write or prune that would overwrite a manual change or a field that is in conflict is refused. The other changes
    are applied, and the exit code is 12. Make the same change in the files, or pass --take-over.

    If a resource is modified concurrently, its change is rejected, the other changes are still applied, and the exit
    code is 1. It is safe to run the command again.

    \b
    souverixctl export fleet/
    $EDITOR fleet/region-a/policies/base.yaml
    souverixctl apply -f fleet/
    souverixctl apply -f domains/ -f policies/
    souverixctl apply -f fleet/ --prune --yes   # in CI
    """
    owner, declarations = read_declarations(paths, prune=prune)
    plan = plan_changes(session, owner, declarations, prune=prune, take_over=take_over)
    reason = click.get_current_context().meta.get(options.REASON) or ""
    as_apply = partial(audit_reason, reason, TAKE_OVER_CLIENT if take_over else APPLY_CLIENT)
    with as_apply():
        plan = dry_run(session, plan)
    changes = plan.changes
    undelivered = _Undelivered() if changes else _fetch_undelivered(session, owner, declarations)
    _show_plan(session, declarations, plan, undelivered)
    new_nodes = (change.after for change in changes if change.kind is NODES and change.before is None)
    for domain in sorted({node.domain for node in new_nodes if node.domain}):
        warn_about_child_controllers(session, domain, "nodes")
    if changes:
        _confirm_changes(session, changes, yes=yes)
    with as_apply():
        _record_unchanged(session, plan.recordings)
        if changes:
            _apply_changes(session, changes)


def _confirm_changes(session: Session, changes: Sequence[ResourceChange], *, yes: bool) -> None:
    if _has_refused_change(changes):
        changes = [change for change in changes if change.action != "delete"]
    node_count = count_affected_nodes(session, changes)
    change_count = sum(not change.blocker for change in changes)
    if node_count is None or node_count > MAX_NODES_WITHOUT_PROMPT:
        confirm(session, node_count, {"yes": yes})
    elif change_count and sys.stdin.isatty() and not yes:
        click.confirm(f"Apply {format_count(change_count, 'change')}?", abort=True, err=True)


def _has_refused_change(changes: Sequence[ResourceChange]) -> bool:
    """Returns whether a change is refused, in which case nothing is pruned.

    An undeclared resource may still be needed, because its replacement was refused, or its domain or node is kept. An
    artifact that is still in use does not count, because pruning a policy may be what ends that use.
    """
    return any(change.error and (change.kind, change.action) != (ARTIFACTS, "delete") for change in changes)


def _is_manual_change(error: ClientError) -> bool:
    return isinstance(error, ManualChangeKept) or getattr(error, "reason", "") == MANUAL_CHANGE


def _create_writer(session: Session, changes: Sequence[ResourceChange]) -> BatchingWriter:
    node_writes = (
        (change.after.domain, request)
        for change in changes
        if change.kind is NODES and change.after is not None and not change.blocker
        for request in change.requests
    )
    return BatchingWriter(session, node_writes)


def _record_unchanged(session: Session, recordings: Sequence[ResourceChange]) -> None:
    """Writes resources that already match their files, so that only later edits count as manual changes.

    These writes change no field, so they overrule nothing that a disconnected site has changed.
    """
    writer = _create_writer(session, recordings)
    with session.output.progress() as progress:
        for change in progress.track(recordings, description="recording"):
            try:
                for request in change.requests:
                    writer.write(request)
            except ClientError as error:  # The fleet matches the files, so the pipeline must not fail.
                session.output.warn(f"cannot record that {change.subject} matches its file: {error.message}")


def _apply_changes(session: Session, changes: Sequence[ResourceChange]) -> None:
    """Sends each change that is not blocked or deferred. Raises `ManualChangeKept`, or `ClientError` if any fails."""
    output, writer = session.output, _create_writer(session, changes)
    receipts: list[receipt_pb2.WriteReceipt] = []
    failures, deferred_prunes, skipped_prunes = [], {}, []
    pending_changes = {change.name: change for change in changes}
    skips_pruning, applied_changes = _has_refused_change(changes), dict[str, ResourceChange]()
    with output.progress() as progress:
        for change, requests, is_follow_up in progress.track(list_steps(changes), description="applying"):
            try:
                if is_follow_up and applied_changes.pop(change.name, None) is None:
                    continue
                if change.blocker:
                    failures.append((change, change.blocker))
                elif skips_pruning and change.action == "delete":
                    skipped_prunes.append(change)
                elif blockers := find_prune_blockers(session, change, pending_changes.values()):
                    deferred_prunes[change.subject] = blockers
                else:
                    receipts += map(writer.write, requests)
                    applied_changes[change.name] = change
                    if not receipts[-1].arrival_pending:
                        pending_changes.pop(change.name, None)
            except ClientError as failure:
                failures.append((change, failure))
                skips_pruning = True
            except KeyboardInterrupt:  # The request in flight may have been applied too.
                total = format_count(len(changes), "change")
                output.note(f"at least {len(applied_changes)} of {total} applied; run the command again to continue")
                raise
    output.note(f"{format_count(len(applied_changes), 'change')} applied")
    warn_about_writes(session, receipts)
    for subject, blockers in deferred_prunes.items():
        output.warn(f"{subject}: {_format_deferred_prune(blockers)}; run `apply` again afterwards")
    for change in skipped_prunes:
        output.warn(f"{change.subject}: {_SKIPPED_PRUNE}")
    for change, error in failures:
        outcome = "outcome unknown" if error.outcome_unknown else "not applied"
        output.note(f"{outcome}: {change.action} {change.subject}", "bold red")
        output.error(error)
    if not failures:
        return
    summary = f"{len(failures)} of {format_count(len(changes), 'change')}"
    if all(_is_manual_change(error) for _, error in failures):
        raise ManualChangeKept(f"{summary} would overwrite a manual change")
    is_unknown = any(error.outcome_unknown for _, error in failures)
    raise ClientError(
        f"{summary} {'may not have been applied' if is_unknown else 'could not be applied'}",
        "fix the errors above and run the command again; only the remaining changes will be applied",
    )


@click.command("export", cls=Verb)
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@options.scope_options
def export(session: Session, directory: Path, domain: str | None, include_subtree: bool) -> None:
    """Export resources to files for use with `apply`.

    Each resource is written to its own file: DIR/DOMAIN/domain.yaml, DIR/DOMAIN/nodes/NODE.yaml,
    DIR/DOMAIN/policies/ID.yaml and so on. Existing files are overwritten. Secrets stay encrypted. Jobs, endorsement
    keys and TPM manufacturers are not exported.

    \b
    souverixctl export fleet/
    souverixctl export fleet/ --domain region-a
    """
    # Serialize everything first, because `apply --prune` would delete the resources that a partial export lacks.
    documents = dict(
        serialize_resource(kind, resource)
        for kind in KINDS.values()
        for resource in list_resources(session, kind, domain=domain, include_subtree=include_subtree)
    )
    written_files, domain_directories = set(), set()
    for path, document in documents.items():
        resource_domain = path.parts[0]
        # A domain list always includes the direct children.
        if domain and not include_subtree and resource_domain != domain:
            continue
        file = directory / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{write_yaml(document)}\n", encoding="utf-8")
        written_files.add(file)
        domain_directories.add(directory / resource_domain)
    session.output.note(f"{format_count(len(written_files), 'file')} written to {directory}")
    extra_files = [
        yaml_file
        for resource_domain in sorted(domain_directories)
        for yaml_file in resource_domain.rglob("*.yaml")
        if yaml_file not in written_files
    ]
    if extra_files:
        session.output.warn(
            f"found {format_count(len(extra_files), 'file')} that this export did not write, such as "
            f"{extra_files[0]}; `apply` would recreate any deleted resources declared there"
        )


def _show_plan(
    session: Session, declarations: Sequence[Declaration], plan: Plan, undelivered: _Undelivered
) -> list[rollout_pb2.Rollout]:
    """Prints a plan. Also prints and returns the unfinished rollouts of unchanged policies."""
    output, changes, documents = session.output, plan.changes, []
    skips_pruning = _has_refused_change(changes)
    ignored_subjects = [change.subject for change in changes if change.kind in _PLAN_INPUTS]
    for change in changes:
        if not change.blocker and (overwritten := change.overwritten):
            output.warn(f"taking over {change.subject}, although {overwritten}")
        fields, lines = _describe_outcome(change, ignored_subjects, skips_pruning=skips_pruning)
        documents.append({"action": change.action, "resource": change.subject, "fields": change.values} | fields)
        if output.is_table:
            sign, colour = ACTION_STYLES[change.action]
            output.line(styled(f"{sign} {change.subject}", colour))
            for line in (*_format_field_changes(change), *lines):
                output.line(f"    {line}")
    if denied := [change for change in changes if change.denial]:
        count = format_count(len(changes), "change")
        output.note(f"you cannot apply {len(denied)} of {count} here, such as {denied[0].subject}: {denied[0].denial}")
    rollouts = find_unfinished_rollouts(session, declarations, changes)
    hidden, held = undelivered
    if not output.is_table:
        hidden_fields = as_document(hidden) if hidden.hidden_value_count else {}
        held_fields = {"heldComponents": [component._asdict() for component in held]} if held else {}
        conflicts = [{"resource": subject, "description": text} for subject, text in plan.conflicts.items()]
        output.document(
            {
                "changes": documents,
                "conflicts": conflicts,
                "rollouts": list(map(as_document, rollouts)),
                **hidden_fields,
                **held_fields,
            }
        )
        return rollouts
    for subject, description in plan.conflicts.items():
        output.line(styled(f"! {subject}: {description}", "yellow"))
    for rollout in rollouts:
        output.line(styled(f"! policy {scoped_id(rollout)}: {_describe_rollout(rollout)}", "yellow"))
    show_hidden_values(session, hidden)
    show_held_components(session, held)
    if counts := Counter(change.action for change in changes):
        output.note(", ".join(f"{number} to {action}" for action, number in counts.items()))
    elif plan.conflicts:
        output.note("nothing to apply; see `get conflicts --open`")
    elif not undelivered.is_empty:
        output.note("nothing to apply, but some nodes do not get the values in the files")
    else:
        output.note("nothing to apply; see `rollout status`" if rollouts else "no changes: the fleet matches the files")
    return rollouts


def _describe_outcome(
    change: ResourceChange, ignored_subjects: Sequence[str], *, skips_pruning: bool
) -> tuple[dict[str, Any], list[str]]:
    """Returns a change's blockers, warnings and rollout plan, both as JSON fields and as lines of text."""
    fields: dict[str, Any] = {"denial": change.denial} if change.denial else {}
    lines = []
    if change.error:
        fields["blocker"] = change.error.message
        lines.append(f"cannot apply: {change.error.message}")
    elif change.action == "delete" and skips_pruning:
        return fields | {"blocker": _SKIPPED_PRUNE}, [_SKIPPED_PRUNE]
    elif change.prune_blockers:
        fields["waitingFor"] = change.prune_blockers
        lines.append(_format_deferred_prune(change.prune_blockers))
    elif change.action == "delete" and change.kind in _UNRESTORABLE_KINDS:
        fields["warning"] = f"a revert cannot undo this deletion, because a {change.kind.noun} ID cannot be reused"
        lines.append(f"warning: {fields['warning']}")
    if change.preview_error:
        return fields | {"previewError": change.preview_error}, [*lines, f"plan: unknown ({change.preview_error})"]
    if change.preview is None:
        if change.kind is POLICIES and change.action == "create" and not (change.error or change.denial):
            lines.append("plan: changes no nodes yet, because the domain is new")
        return fields, lines
    fields["preview"] = as_document(change.preview)
    lines += format_plan(change.preview)
    if ignored_subjects:
        more_suffix = f" and {len(ignored_subjects) - 1} more" if len(ignored_subjects) > 1 else ""
        fields["previewIgnores"] = ignored_subjects[:MAX_IGNORED_SUBJECTS]
        lines.append(f"note: the plan ignores the changes to {ignored_subjects[0]}{more_suffix}")
    return fields, lines


def _format_field_changes(change: ResourceChange) -> Iterator[str]:
    for path, sides in change.values.items() if change.after else ():
        values = {"before": False, "after": False} | sides if _is_false_if_unset(change.after, path) else sides
        before = "" if change.before is None else f"{_format_value(values, 'before')} → "
        yield f"{path}: {before}{_format_value(values, 'after')}"


def _is_false_if_unset(resource: Any, path: str) -> bool:
    """Returns whether a JSON path names a boolean field without presence, which JSON omits if it is false."""
    message, field = resource.DESCRIPTOR, None
    for name in path.split("."):
        if message is None:
            return False
        is_map_key = message.GetOptions().map_entry
        if (field := message.fields_by_camelcase_name.get("value" if is_map_key else name)) is None:
            return False
        message = field.message_type
    return field is not None and field.type == field.TYPE_BOOL and not field.has_presence


def _format_deferred_prune(blockers: Sequence[str]) -> str:
    names = ", ".join(map(options.short_name, blockers))
    return f"waiting to prune until {names} {'is' if len(blockers) == 1 else 'are'} complete"


def _describe_rollout(rollout: rollout_pb2.Rollout) -> str:
    state = enum_field_name(rollout, "state") if rollout.state else "starting"
    prefix = "degraded, " if rollout.state == rollout_pb2.ROLLOUT_STATE_ABORTED else ""
    details = rollout.reason or describe_not_updated(rollout.waves)
    return f"{prefix}rollout of revision {rollout.revision} is {state}" + (details and f": {details}")


def _format_value(sides: Mapping[str, Any], side: str) -> str:
    """Formats one side of a field change as truncated JSON, or "none" if the field is unset."""
    text = json.dumps(sides[side], ensure_ascii=False) if side in sides else "none"
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"
