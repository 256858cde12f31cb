"""The fleet as files: compares a directory with the fleet, applies it, and writes it
(docs/how-to/manage-the-fleet-as-files.md).
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from souverix.cli import options
from souverix.cli.commands.declarations import (
    KINDS,
    Declaration,
    read_declarations,
    serialize_resource,
)
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet.policy_plan import plan_lines
from souverix.cli.commands.fleet_changes import Change, count_nodes, list_declared, plan
from souverix.cli.commands.fleet_rollouts import blockers_of, preview_of, unfinished_rollouts
from souverix.cli.confirmation import FEW_NODES, confirm, yes_option
from souverix.cli.exit_codes import ExitCode
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.output import as_document, styled
from souverix.cli.results import scoped_id, warn_of_writes
from souverix.cli.session import Session, Verb
from souverix.client.errors import ClientError, Refused
from souverix.client.rollouts import not_updated_in
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import combined, option
from souverix.v1 import rollout_pb2

#: Maximum printed length of a value, in characters. Certificates and signatures are longer.
MAX_VALUE_LENGTH = 120

#: What is done with a resource, with its sign and colour.
ACTIONS = {"create": ("+", "green"), "change": ("~", "yellow"), "delete": ("-", "red")}

#: The kinds of resources, other than policies, that a plan depends on.
_PLAN_INPUTS = [KINDS[each] for each in ("domain", "supplyPolicy", "artifact", "node")]

#: The states that a rollout does not leave without a user's action.
_STOPPED = (rollout_pb2.ROLLOUT_STATE_PAUSED, rollout_pb2.ROLLOUT_STATE_ABORTED)

_diff_options = combined(
    option(
        "-f --file DIR",
        "Directory with files in YAML or JSON, or one file. Hidden directories are left out.",
        "path",
        required=True,
        type=options.FILE,
    ),
    option(
        "--prune",
        "Also delete resources that belong to the owner of the files, and are in no file any more. Default: nothing is"
        " deleted.",
    ),
    option(
        "--take-over",
        "Also change resources of another owner. They then belong to the owner of these files.",
    ),
)


@click.command("diff", cls=Verb)
@_diff_options
@option("--thorough", "Examine up to 4,000 distinct nodes for each plan. Default: 200.")
def diff(session: Session, path: Path, prune: bool, take_over: bool, thorough: bool) -> None:
    """Show what `apply` would change, field by field. Exit code 9: something would change; 0: nothing would.

    Each changed policy is followed by its rollout plan. Policies that are degraded or still rolling out are listed
    too. Exit code 11: nothing would change, but a rollout is paused or aborted.

    \b
    souverixctl diff -f fleet/
    """
    owner, declared = read_declarations(path)
    changes = plan(session, owner, declared, prune=prune, take_over=take_over)
    rollouts = _show(session, declared, changes, thorough=thorough)
    if changes:
        raise click.exceptions.Exit(ExitCode.DIFFERENT)
    if any(each.state in _STOPPED for each in rollouts):
        raise click.exceptions.Exit(ExitCode.STOPPED)


@click.command("apply", cls=Verb)
@_diff_options
@yes_option
@options.reason_of_calls
def apply(session: Session, path: Path, prune: bool, take_over: bool, yes: bool) -> None:
    """Make the fleet match the files in a directory. It shows the changes first, as `diff` does.

    Each document is one resource, as `get … -o yaml` prints it. A policy document is the policy's whole spec. For other
    resources, omitted fields stay as they are, and `null` removes a field. An etag in a file is ignored.

    A document such as `owner: network-team` names the owner of all resources in the files. They get the label
    souverix/owner. --prune deletes only resources with this label, and files of other owners cannot change them.
    A policy is pruned only when the other policies of its domain that declare the same components are complete.
    The command waits neither for rollouts nor for such a prune, and they do not affect its exit code.

    If somebody else changes a resource meanwhile, that resource is refused. The others are still applied, and the exit
    code is 1. You can then repeat the command.

    \b
    souverixctl export fleet/
    $EDITOR fleet/region-a/policies/base.yaml
    souverixctl apply -f fleet/
    souverixctl apply -f fleet/ --prune --yes   # in CI
    """
    output = session.output
    owner, declared = read_declarations(path)
    changes = plan(session, owner, declared, prune=prune, take_over=take_over)
    _show(session, declared, changes)
    if not changes:
        return
    node_count = count_nodes(session, changes)
    if node_count is None or node_count > FEW_NODES:
        confirm(session, node_count, {"yes": yes})
    elif sys.stdin.isatty() and not yes:
        click.confirm(f"Make {counted(len(changes), 'change')}?", abort=True, err=True)
    receipts, refusals, waiting = [], [], {}
    pending = {change.name: change for change in changes}
    with output.progress() as progress:
        for change in progress.track(changes, description="applying"):
            try:
                if change.blocker:
                    raise change.blocker
                if blockers := blockers_of(session, change, pending.values()):
                    waiting[change.subject] = blockers
                    continue
                receipts.append(session.connection.call(change.request).receipt)
                if not receipts[-1].arrival_pending:
                    del pending[change.name]
            except ClientError as refusal:
                refusals.append((change, refusal))
    output.note(f"{counted(len(receipts), 'change')} made")
    warn_of_writes(session, receipts)
    for subject, blockers in waiting.items():
        output.warn(f"{subject}: {_waiting_to_prune(blockers)}; run `apply` again then")
    for change, error in refusals:
        verdict = "outcome unknown" if error.outcome_unknown else "not made"
        output.note(f"{verdict}: {change.action} {change.subject}", "bold red")
        output.error(error)
    if refusals:
        is_unknown = any(error.outcome_unknown for _, error in refusals)
        verdict = "may not have been made" if is_unknown else "could not be made"
        raise ClientError(
            f"{len(refusals)} of {counted(len(changes), 'change')} {verdict}",
            "remove the causes above, and repeat the command: it makes only what is missing",
        )


@click.command("export", cls=Verb)
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@options.scope_options
def export(session: Session, directory: Path, domain: str | None, include_subtree: bool) -> None:
    """Write the declared resources to files. Each has its own file, which `apply` accepts without a change.

    The files are DIR/DOMAIN/domain.yaml, DIR/DOMAIN/nodes/NODE.yaml, DIR/DOMAIN/policies/ID.yaml and so on. Existing
    files are replaced. Secrets stay encrypted. Jobs, endorsement keys and TPM manufacturers are not exported.

    \b
    souverixctl export fleet/
    souverixctl export fleet/ --domain region-a
    """
    written, domain_directories = set(), set()
    for kind in KINDS.values():
        for resource in list_declared(
            session, kind, domain=domain, include_subtree=include_subtree
        ):
            path, document = serialize_resource(kind, resource)
            resource_domain = path.parts[0]
            # Lists of domains also contain the domains directly below.
            if domain and not include_subtree and resource_domain != domain:
                continue
            file = directory / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{write_yaml(document)}\n", encoding="utf-8")
            written.add(file)
            domain_directories.add(directory / resource_domain)
    session.output.note(f"{counted(len(written), 'file')} written to {directory}")
    others = [
        f
        for resource_domain in sorted(domain_directories)
        for f in resource_domain.rglob("*.yaml")
        if f not in written
    ]
    if others:
        session.output.warn(
            f"{counted(len(others), 'file')} beside them did not come from this export, such as {others[0]}; `apply`"
            " would create again what they describe"
        )


def _show(
    session: Session,
    declared: Sequence[Declaration],
    changes: Sequence[Change],
    *,
    thorough: bool = False,
) -> list[rollout_pb2.Rollout]:
    """Prints the changes with their plans. Also prints and returns the unfinished rollouts of unchanged policies."""
    output, documents = session.output, []
    for change in changes:
        if change.closes_conflict:
            output.warn(
                f"changing {change.subject} would close its open conflict; see `souverixctl get conflicts --open`"
            )
        fields, lines = _consequences(session, change, changes, thorough=thorough)
        documents.append(
            {"action": change.action, "resource": change.subject, "fields": change.values} | fields
        )
        if output.is_table:
            sign, colour = ACTIONS[change.action]
            output.line(styled(f"{sign} {change.subject}", colour))
            for line in (*_field_lines(change), *lines):
                output.line(f"    {line}")
    rollouts = unfinished_rollouts(session, declared, changes)
    if not output.is_table:
        output.document({"changes": documents, "rollouts": list(map(as_document, rollouts))})
        return rollouts
    for rollout in rollouts:
        output.line(styled(f"! policy {scoped_id(rollout)}: {_describe(rollout)}", "yellow"))
    if counts := Counter(change.action for change in changes):
        output.note(", ".join(f"{number} to {action}" for action, number in counts.items()))
    else:
        output.note(
            "nothing to apply; see `rollout status`"
            if rollouts
            else "the fleet is as the files say"
        )
    return rollouts


def _consequences(
    session: Session, change: Change, changes: Sequence[Change], *, thorough: bool
) -> tuple[dict[str, Any], list[str]]:
    """Returns what blocks a change, and its plan, both as JSON fields and as lines of text."""
    if change.blocker:
        return {"blocker": change.blocker.message}, [f"not possible: {change.blocker.message}"]
    fields, lines = dict[str, Any](), list[str]()
    if change.kind is not POLICIES:
        return fields, lines
    if blockers := blockers_of(session, change, changes):
        fields["waitingFor"] = blockers
        lines.append(_waiting_to_prune(blockers))
    earlier = changes[: changes.index(change)]
    try:
        preview = preview_of(session, change, earlier, blockers, thorough=thorough)
    except Refused as error:  # For example, the domain does not exist yet.
        fields["previewError"] = error.message
        return fields, [*lines, f"plan: unknown ({error.message})"]
    fields["preview"] = as_document(preview)
    lines += plan_lines(preview)
    if ignored := [each.subject for each in changes if each.kind in _PLAN_INPUTS]:
        more = f" and {len(ignored) - 1} more" if ignored[1:] else ""
        fields["previewIgnores"] = ignored
        lines.append(f"note: the plan ignores the changes to {ignored[0]}{more}")
    return fields, lines


def _field_lines(change: Change) -> Iterator[str]:
    for path, sides in change.values.items() if change.after else ():
        before = "" if change.before is None else f"{_text(sides, 'before')} → "
        yield f"{path}: {before}{_text(sides, 'after')}"


def _waiting_to_prune(blockers: Sequence[str]) -> str:
    names = ", ".join(map(options.short_name, blockers))
    return f"waiting to prune until {names} {'is' if len(blockers) == 1 else 'are'} complete"


def _describe(rollout: rollout_pb2.Rollout) -> str:
    state = enum_field_name(rollout, "state") if rollout.state else "starting"
    prefix = "degraded, " if rollout.state == rollout_pb2.ROLLOUT_STATE_ABORTED else ""
    details = rollout.reason or not_updated_in(rollout.waves)
    return f"{prefix}rollout of revision {rollout.revision} is {state}" + (
        details and f": {details}"
    )


def _text(sides: Mapping[str, Any], side: str) -> str:
    """Returns a value as JSON, shortened, or "none" if the field does not exist."""
    text = json.dumps(sides[side], ensure_ascii=False) if side in sides else "none"
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"
