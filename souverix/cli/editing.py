"""The `edit` and `label` verbs. Both use etags, so they never overwrite a concurrent change."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

# Imported lazily: all resource commands load this module.
lazy import tempfile

import click

from souverix.cli import options, verbs
from souverix.cli.documents import parse_into, read_document, split_assignment
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.requests import retry_on_etag_mismatch, with_fingerprint, with_named_fields
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client.errors import ETAG_MISMATCH, ApiError, BadInput
from souverix.field_paths import quote_segment

LABELS_HELP = (
    "KEY=VALUE adds or updates a label, and KEY- removes it. Other labels are preserved, even if "
    "another user changes them concurrently."
)


def add_edit(kind: Resource) -> None:
    """Adds `edit KIND NAME`."""

    def run(session: Session, name: str, **option_values: Any) -> None:
        _, current_resource = kind.fetch(session, name)
        declared_fields = kind.declared_fields(current_resource)
        document = {section: declared_fields.get(section, {}) for section in kind.writable_json_names}
        with tempfile.NamedTemporaryFile(
            "w", encoding="utf-8", prefix="souverixctl-edit-", suffix=".yaml", delete=False
        ) as file:
            file.write(f"# {name}: save the file and exit the editor to apply your changes.\n")
            file.write(f"{write_yaml(document)}\n")
        try:
            click.edit(filename=file.name)
            _apply_file(session, kind, current_resource, file.name, option_values)
        except BaseException as error:
            session.output.note(f"your changes were saved to {file.name}", "")
            if isinstance(error, ApiError) and error.reason == ETAG_MISMATCH:
                error.next_step = "the resource was modified while you were editing it; edit it again"
            raise
        Path(file.name).unlink()

    help = (
        f"Edit {kind.with_article} in your editor.\n\nOpens $VISUAL or $EDITOR, and writes only the "
        f"fields that you change. If the {kind.noun} is modified concurrently, the command saves your "
        "edits to a file instead and exits with code 4."
    )
    parameters = (kind.argument, *kind.confirmation_options("Update"), options.write_options)
    kind.add_command(verbs.edit, run, help, kind.example, *parameters)


def _apply_file(
    session: Session, kind: Resource, current_resource: Any, path: str, option_values: Mapping[str, Any]
) -> None:
    """Updates the resource fields that were changed in the edited file. Raises `BadInput` and `ApiError`."""
    document = read_document(path)
    if document.keys() != set(kind.writable_json_names):
        raise BadInput(
            f"{path} must contain exactly these top-level fields: {', '.join(kind.writable_json_names)}",
            "use {} for an empty field",
        )
    # Round-trip the original as well, so that fields omitted from the file are not treated as changes.
    original_resource, edited_resource = kind.message(), kind.message()
    parse_into(kind.declared_fields(current_resource), original_resource, current_resource.name)
    parse_into(document, edited_resource, path)
    paths = [
        f"{section}.{field}"
        for section in kind.writable
        for field in _find_changed_fields(getattr(original_resource, section), getattr(edited_resource, section))
    ]
    if not paths:
        session.output.note("nothing was changed")
        return
    edited_resource.name, edited_resource.etag = current_resource.name, current_resource.etag
    kind.check_update(current_resource, edited_resource, paths)
    reply = kind.update(session, edited_resource, paths, option_values)
    kind.present_write(session, reply, current_resource.name, f"changed: {', '.join(paths)}", option_values)


def _find_changed_fields(before: Any, after: Any) -> list[str]:
    old_fields, new_fields = (
        {field.name: value for field, value in message.ListFields()} for message in (before, after)
    )
    return [name for name in old_fields | new_fields if old_fields.get(name) != new_fields.get(name)]


def add_label(kind: Resource) -> None:
    """Adds `label KIND NAME KEY=VALUE KEY-`."""

    def run(session: Session, name: str, changes: Sequence[str], **option_values: Any) -> None:
        reply = write_labels(session, kind, name, parse_label_changes(changes), option_values)
        kind.present_write(session, reply, name, "labeled", option_values)

    changes = click.argument("changes", metavar="KEY=VALUE|KEY-...", nargs=-1, required=True)
    help = f"Change the labels of {kind.with_article}.\n\n{LABELS_HELP}{kind.unchanged_help}"
    example = f"{kind.example} team=network draft-"
    kind.add_command(verbs.label, run, help, example, kind.argument, changes, options.change_options)


def parse_label_changes(texts: Sequence[str]) -> dict[str, str | None]:
    """Parses KEY=VALUE and KEY- arguments. Labels to remove map to None. Raises `BadInput`."""
    changes: dict[str, str | None] = {}
    for text in texts:
        # A key to remove is taken as it is, because a stored key can be any string.
        key, value = split_assignment(text) if "=" in text else (text.removesuffix("-"), None)
        if key in ("", text):
            raise BadInput(
                f"invalid label {text!r}: expected KEY=VALUE or KEY-",
                "use site=harbour to set a label, or site- to remove it",
            )
        if key in changes:
            raise BadInput(f"label {key} is specified more than once", "remove the duplicate")
        changes[key] = value
    if not changes:
        raise BadInput("no label specified", "use site=harbour to set a label, or site- to remove it")
    return changes


def write_labels(
    session: Session, kind: Resource, name: str, changes: Mapping[str, str | None], option_values: Mapping[str, Any]
) -> Any:
    """Updates a resource's labels and returns the reply. Raises `ApiError`.

    Args:
        session: The CLI session.
        kind: The resource kind.
        name: The full resource name.
        changes: New label values by key. None removes a label.
        option_values: The command's options. Without --etag, the write is retried after a concurrent change.
    """
    option_values = with_fingerprint(option_values, name, changes)

    def write() -> Any:
        _, current_resource = kind.fetch(session, name)
        updated_resource = kind.message(name=name, etag=option_values.get("etag") or current_resource.etag)
        labels = {**current_resource.spec.labels, **changes}
        updated_resource.spec.labels.update({key: value for key, value in labels.items() if value is not None})
        named_paths = (f"spec.labels.{quote_segment(key)}" for key in changes)
        write_options = with_named_fields(option_values, current_resource, named_paths)
        return kind.update(session, updated_resource, ["spec.labels"], write_options)

    return write() if option_values.get("etag") else retry_on_etag_mismatch(write)
