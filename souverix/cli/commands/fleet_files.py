"""The fleet as files: compares a directory with the fleet, applies it, and writes it
(docs/how-to/manage-the-fleet-as-files.md).
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from souverix.cli import options
from souverix.cli.commands.declarations import KINDS, file_of, read_declarations
from souverix.cli.commands.fleet.rollouts import ENDED
from souverix.cli.commands.fleet_changes import Change, count_nodes, list_declared, plan
from souverix.cli.confirmation import FEW_NODES, confirm, yes_option
from souverix.cli.exit_codes import ExitCode
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.output import styled
from souverix.cli.results import warn_of_writes
from souverix.cli.session import Session, Verb
from souverix.client.errors import ClientError
from souverix.formatting import counted
from souverix.settings.options import combined, option
from souverix.v1 import rollout_pb2

#: Maximum printed length of a value, in characters. Certificates and signatures are longer.
MAX_VALUE_LENGTH = 120

#: What is done with a resource, with its sign and colour.
ACTIONS = {"create": ("+", "green"), "change": ("~", "yellow"), "delete": ("-", "red")}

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
def diff(session: Session, path: Path, prune: bool, take_over: bool) -> None:
    """Show what `apply` would change, field by field. Exit code 9: something would change; 0: nothing would.

    \b
    souverixctl diff -f fleet/
    """
    changes = plan(session, *read_declarations(path), prune=prune, take_over=take_over)
    _show(session, changes)
    if changes:
        raise click.exceptions.Exit(ExitCode.DIFFERENT)


@click.command("apply", cls=Verb)
@_diff_options
@yes_option
@options.reason_of_calls
def apply(session: Session, path: Path, prune: bool, take_over: bool, yes: bool) -> None:
    """Make the fleet match the files in a directory. It shows the changes first, as `diff` does.

    Each document is one resource, as `get … -o yaml` prints it. Fields that it does not mention stay as they are. The
    value `null` removes a field. An etag in a file is ignored.

    A document such as `owner: network-team` names the owner of all resources in the files. They get the label
    souverix/owner. --prune deletes only resources with this label, and files of other owners cannot change them.

    If somebody else changes a resource meanwhile, that resource is refused. The others are still applied, and the exit
    code is 1. You can then repeat the command.

    \b
    souverixctl export fleet/
    $EDITOR fleet/region-a/policies/base.yaml
    souverixctl apply -f fleet/
    souverixctl apply -f fleet/ --prune --yes   # in CI
    """
    output = session.output
    changes = plan(session, *read_declarations(path), prune=prune, take_over=take_over)
    _show(session, changes)
    if not changes:
        return
    node_count = count_nodes(session, changes)
    if node_count is None or node_count > FEW_NODES:
        confirm(session, node_count, {"yes": yes})
    elif sys.stdin.isatty() and not yes:
        click.confirm(f"Make {counted(len(changes), 'change')}?", abort=True, err=True)
    receipts, refusals = [], []
    with output.progress() as progress:
        for change in progress.track(changes, description="applying"):
            try:
                if change.obstacle:
                    raise change.obstacle
                receipts.append(session.connection.call(change.request).receipt)
            except ClientError as refusal:
                refusals.append((change, refusal))
    output.note(f"{counted(len(receipts), 'change')} made")
    warn_of_writes(session, receipts)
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
    files are replaced. Secrets stay encrypted. Supply policies, attestation policies, endorsement keys and TPM makers
    are not written.

    \b
    souverixctl export fleet/
    souverixctl export fleet/ --domain region-a
    """
    written, domain_directories = set(), set()
    for kind in KINDS.values():
        for resource in list_declared(
            session, kind, domain=domain, include_subtree=include_subtree
        ):
            if isinstance(resource, rollout_pb2.Rollout) and resource.state in ENDED:
                continue  # It would start again where it does not exist.
            path, document = file_of(kind, resource)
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


def _show(session: Session, changes: Sequence[Change]) -> None:
    """Prints changes field by field."""
    output = session.output
    for change in changes:
        if change.closes_conflict:
            output.warn(
                f"changing {change.subject} would close its open conflict; see `souverixctl get conflicts --open`"
            )
    if not output.is_table:
        documents = [
            {"action": change.action, "resource": change.subject, "fields": change.values}
            | ({"obstacle": change.obstacle.message} if change.obstacle else {})
            for change in changes
        ]
        output.document({"changes": documents})
        return
    for change in changes:
        sign, colour = ACTIONS[change.action]
        output.line(styled(f"{sign} {change.subject}", colour))
        if change.obstacle:
            output.line(styled(f"    not possible: {change.obstacle.message}", "red"))
        if change.after is None:
            continue
        for path, sides in change.values.items():
            before = "" if change.before is None else f"{_text(sides, 'before')} → "
            output.line(f"    {path}: {before}{_text(sides, 'after')}")
    counts = Counter(change.action for change in changes)
    text = ", ".join(f"{number} to {action}" for action, number in counts.items())
    output.note(text or "the fleet is as the files say")


def _text(sides: Mapping[str, Any], side: str) -> str:
    """Returns a value as JSON, shortened, or "none" if the field does not exist."""
    text = json.dumps(sides[side], ensure_ascii=False) if side in sides else "none"
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"
