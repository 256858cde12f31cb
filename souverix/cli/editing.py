"""The verbs `edit` and `label`. Both write with the etag that they read, so they never overwrite another change."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.documents import parse_into, read_document
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.requests import repeat_if_changed
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client.errors import ETAG_MISMATCH, BadInput, Refused

ABOUT_LABELS = (
    "KEY=VALUE adds or changes a label, and KEY- removes it. Other labels stay, also those that somebody else writes"
    " meanwhile."
)


def add_edit(kind: Resource) -> None:
    """Adds `edit KIND NAME`."""

    def run(session: Session, name: str, **given: Any) -> None:
        import tempfile  # Not at the top: every command of a kind loads this module.

        _, before = kind.fetch(session, name)
        declared = kind.declared_fields(before)
        document = {part: declared.get(part, {}) for part in kind.json_parts}
        with tempfile.NamedTemporaryFile(
            "w", encoding="utf-8", prefix="souverixctl-edit-", suffix=".yaml", delete=False
        ) as file:
            file.write(f"# {name}: save the file and leave the editor to apply your changes.\n")
            file.write(f"{write_yaml(document)}\n")
        try:
            click.edit(filename=file.name)
            _apply_file(session, kind, before, file.name, given)
        except BaseException as error:
            session.output.note(f"your changes are kept in {file.name}", "")
            if isinstance(error, Refused) and error.reason == ETAG_MISMATCH:
                error.next_step = "somebody else has changed it meanwhile: edit it again"
            raise
        Path(file.name).unlink()

    help = (
        f"Change {kind.with_article} in your editor.\n\n"
        "The editor is $VISUAL or $EDITOR. Only the fields that you change are written. If somebody else changes the"
        f" {kind.noun} meanwhile, nothing is written, the exit code is 4, and your text is kept in a file."
    )
    parameters = (kind.argument, *kind.confirmation_options("Update"), options.write_options)
    kind.add_command(verbs.edit, run, help, kind.example, *parameters)


def _apply_file(
    session: Session, kind: Resource, before: Any, path: str, option_values: Mapping[str, Any]
) -> None:
    """Writes the fields in which a file differs from the resource. Raises `BadInput` and `Refused`."""
    document = read_document(path)
    if document.keys() != set(kind.json_parts):
        raise BadInput(
            f"{path} must have exactly the fields {', '.join(kind.json_parts)}",
            "write {} for one that is empty",
        )
    # Both sides pass through YAML, so that fields which files do not contain are no change.
    original, after = kind.message(), kind.message()
    parse_into(kind.declared_fields(before), original, before.name)
    parse_into(document, after, path)
    paths = [
        f"{part}.{field}"
        for part in kind.writable
        for field in _changed_fields(getattr(original, part), getattr(after, part))
    ]
    if not paths:
        session.output.note("nothing was changed")
        return
    after.name, after.etag = before.name, before.etag
    reply = kind.update(session, after, paths, option_values)
    kind.present_write(session, reply, before.name, f"changed: {', '.join(paths)}", option_values)


def _changed_fields(before: Any, after: Any) -> list[str]:
    old, new = (
        {field.name: value for field, value in each.ListFields()} for each in (before, after)
    )
    return [name for name in old | new if old.get(name) != new.get(name)]


def add_label(kind: Resource) -> None:
    """Adds `label KIND NAME KEY=VALUE KEY-`."""

    def run(session: Session, name: str, changes: Sequence[str], **given: Any) -> None:
        reply = write_labels(session, kind, name, parse_label_changes(changes), given)
        kind.present_write(session, reply, name, "labeled", given)

    changes = click.argument("changes", metavar="KEY=VALUE|KEY-...", nargs=-1, required=True)
    help = f"Change the labels of {kind.with_article}.\n\n{ABOUT_LABELS}"
    example = f"{kind.example} team=network draft-"
    kind.add_command(
        verbs.label, run, help, example, kind.argument, changes, options.change_options
    )


def parse_label_changes(texts: Sequence[str]) -> dict[str, str | None]:
    """Parses KEY=VALUE and KEY-. A label to remove has the value None. Raises `BadInput`."""
    changes: dict[str, str | None] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        key = key if equals else text.removesuffix("-")
        if key in ("", text):
            raise BadInput(
                f"{text!r} is neither KEY=VALUE nor KEY-",
                "write site=harbour, or site- to remove it",
            )
        if key in changes:
            raise BadInput(f"the label {key} is named twice", "name it once")
        changes[key] = value if equals else None
    if not changes:
        raise BadInput("no label is given", "write site=harbour, or site- to remove it")
    return changes


def write_labels(
    session: Session,
    kind: Resource,
    name: str,
    changes: Mapping[str, str | None],
    option_values: Mapping[str, Any],
) -> Any:
    """Changes some labels of a resource, and returns the reply. Raises `Refused`."""

    def write() -> Any:
        _, current = kind.fetch(session, name)
        changed = kind.message(name=name, etag=option_values.get("etag") or current.etag)
        labels = {**current.spec.labels, **changes}
        changed.spec.labels.update({k: v for k, v in labels.items() if v is not None})
        return kind.update(session, changed, ["spec.labels"], option_values)

    return write() if option_values.get("etag") else repeat_if_changed(write)
