"""Edit forms, which are prefilled from a resource and write only the fields that the user changed.

A concurrent edit is never overwritten without a new preview. The form stores the values that it was opened with, and
each submission is a three-way merge of those values, the user's input and the current resource. For example, a form
opens with `a=1, b=1`, and the user enters `a=2` while someone else saves `b=3`. The form is then shown again with `a=2,
b=3` and a warning. If both changed the same key, the form shows the user's value.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any

import click

from souverix.cli.options import to_kebab_case
from souverix.cli.output.json_yaml import read_flag_value
from souverix.cli.output.times import duration_seconds
from souverix.cli.requests import find_option_field
from souverix.cli.resources import Resource
from souverix.client import AsyncClient, BadInput
from souverix.console.forms.action import Field, Form, FormDraft, split_lines
from souverix.console.resources.fields import build_fields
from souverix.formatting import enum_name, format_exact_duration
from souverix.trust.secret_values import PREFIX

#: The placeholder for an encrypted value.
SECRET = "(secret)"  # noqa: S105 - A placeholder, not a secret.

#: Marks a list item that cannot be represented on one line, such as a label with a newline. Lists are replaced as a
#: whole, so saving such a list would alter the item.
UNEDITABLE = "(not editable here)"


class ResourceEditor:
    """The form for `set KIND`, with a field for each option whose current value can be displayed."""

    def __init__(self, kind: Resource, options: Mapping[str, click.Option]) -> None:
        self._kind = kind
        self._options = options
        empty_spec = kind.message().spec
        editable_options = {
            name: option for name, option in options.items() if self._field_lines(empty_spec, name) is not None
        }
        self.fields = build_fields(editable_options)
        self._labels = {field.name: field.label for field in self.fields}
        if "unset" in options:
            self.fields.append(Field("unset"))

    async def prepare(self, client: AsyncClient, form: Form) -> FormDraft:
        """Merges the user's changes with the current resource, and returns the draft to preview or write.

        The hidden field `before` contains the values that the form was opened with.

        Raises:
            ClientError: If the resource cannot be read or `before` is invalid.
        """
        resource = self._kind.extract_resource(await client.call(self._kind.get_request(form["name"])))
        current_fields = {name: self._field_lines(resource.spec, name) or [] for name in self._labels}
        original_fields, merged_fields = current_fields, current_fields
        if form.get("before"):
            original_fields = self._parse_original(form["before"])
            submitted_fields = {field: split_lines(form[field]) for field in current_fields}
            merged_fields = {
                field: self._merge(field, original_fields[field], submitted_fields[field], current_fields[field])
                for field in current_fields
            }
        changed_fields = [name for name in current_fields if merged_fields[name] != current_fields[name]]
        values: dict[str, list[str]] = {}
        for name in changed_fields:
            for option, value in self._build_options(name, merged_fields[name]):
                values.setdefault(option, []).append(value)
        alert = ""
        if any(line.endswith(UNEDITABLE) for lines in values.values() for line in lines):
            alert = f"Saving would alter a line marked {UNEDITABLE}. Replace that line, or use the command line."
            values = {}
        if values:
            values |= {"name": [resource.name], "etag": split_lines(resource.etag)}
            values["reason"] = split_lines(form["reason"])
        if form.get("before") and form["etag"] != resource.etag:
            author = getattr(resource, "update_principal", "") or "Another user"
            their_changes = ", ".join(
                self._labels[name] for name in current_fields if original_fields[name] != current_fields[name]
            )
            alert = (
                f"{author} changed this {self._kind.noun} while you were "
                f"editing{their_changes and f': {their_changes}'}. Your changes have not been saved yet. Review the "
                "merged values and save again."
            )
        texts = {name: "\n".join(lines) for name, lines in merged_fields.items()}
        return FormDraft(
            {**form, **texts, "etag": resource.etag, "before": json.dumps(current_fields)},
            values or None,
            [self._change_row(name, current_fields[name], merged_fields[name]) for name in changed_fields],
            alert,
        )

    def _parse_original(self, text: str) -> dict[str, list[str]]:
        try:
            document = json.loads(text)
            return {name: list(map(str, document[name])) for name in self._labels}
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            raise BadInput("the form's original values are missing or invalid; reopen the form") from error

    def _merge(
        self, name: str, original_lines: list[str], submitted_lines: list[str], current_lines: list[str]
    ) -> list[str]:
        """Returns a three-way merge of a field's lines, in which the user's edits take precedence."""
        option = self._options[name]
        if submitted_lines == original_lines:
            return current_lines
        if current_lines == original_lines or not option.multiple:
            return submitted_lines
        added_lines = _without(submitted_lines, original_lines)
        key = _line_key if "=" in (option.metavar or "") else str
        edited_keys = set(map(key, (*added_lines, *_without(original_lines, submitted_lines))))
        return [*(line for line in current_lines if key(line) not in edited_keys), *added_lines]

    def _build_options(self, name: str, new_lines: list[str]) -> Iterator[tuple[str, str]]:
        """Yields the (option, value) pairs that set a field to `new_lines`."""
        option = self._options[name]
        if new_lines:
            yield from ((name, line) for line in new_lines)
        else:
            yield (name, "no") if option.secondary_opts else ("unset", name)

    def _change_row(self, name: str, old_lines: list[str], new_lines: list[str]) -> tuple[str, str, str]:
        return self._labels[name], "\n".join(old_lines), "\n".join(new_lines)

    def _field_lines(self, spec: Any, name: str) -> list[str] | None:
        """Returns a field's value in its option's syntax, or None if a form cannot edit it."""
        if not (spec_field := find_option_field(spec, self._options[name])):
            return None
        path, field = spec_field
        value = attrgetter(path)(spec)
        if isinstance(value, Mapping):
            return [_format_item(key, str(value[key])) for key in sorted(value)]
        if field.message_type:
            if field.message_type.name != "Duration":
                return None
            return [format_exact_duration(duration_seconds(value))] if value.ByteSize() else []
        items = list(filter(None, value if field.is_repeated else [value]))
        if field.enum_type:
            return [to_kebab_case(enum_name(field.enum_type, item)) for item in items]
        if field.is_repeated:
            return [_format_item(str(item)) for item in items]
        return ["yes" if item is True else " ".join(split_lines(str(item))) for item in items]


def flatten_config(document: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yields the path and value of each configuration field, in the syntax of --config.

    Keys that are not valid path segments are quoted.
    """
    for name, value in sorted(document.items()):
        key = prefix + (name if _is_plain_key(name) else json.dumps(name))
        if isinstance(value, dict) and value and all(map(_is_plain_key, value)):
            yield from flatten_config(value, f"{key}.")
        else:
            yield key, _format_value(value)


def _format_item(*parts: str) -> str:
    """Formats a list item or key-value pair as one line. Marks the line as not editable if it cannot be
    round-tripped.
    """
    line = "=".join(parts)
    is_exact = line.isprintable() and all(part == part.strip() for part in parts)
    return line if is_exact and "=" not in "".join(parts[:-1]) else f"{json.dumps(line)} {UNEDITABLE}"


def _format_value(value: Any) -> str:
    if isinstance(value, str) and value.isprintable():
        if value.startswith(PREFIX):
            return SECRET
        with suppress(BadInput):
            if read_flag_value(value.strip(), "") == value:
                return value
    return json.dumps(value, ensure_ascii=False, sort_keys=True)


def _is_plain_key(name: str) -> bool:
    return name.isprintable() and name == name.strip() != "" and not set(name) & set('.="')


def _line_key(line: str) -> str:
    return line.partition("=")[0].strip()


def _without(lines: Sequence[str], lines_to_remove: Sequence[str]) -> list[str]:
    excluded_lines = set(lines_to_remove)
    return [line for line in lines if line not in excluded_lines]
