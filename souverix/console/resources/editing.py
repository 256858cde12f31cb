"""Fills a form with the values of a resource, and passes on only what the person has changed."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any

import click
from google.protobuf.json_format import MessageToDict

from souverix.cli.commands.fleet.strategy import format_wave, read_wave
from souverix.cli.component_options import COMPONENT_FIELDS
from souverix.cli.options import plain
from souverix.cli.output.json_yaml import read_flag_value
from souverix.cli.output.times import seconds_of
from souverix.cli.requests import field_of
from souverix.cli.resources import Resource
from souverix.client import AsyncClient, BadInput
from souverix.console.forms.action import Draft, Field, Form, lines_of
from souverix.console.resources.fields import fields_of
from souverix.formatting import enum_name, format_exact_duration, whole_numbers
from souverix.trust.secret_values import PREFIX
from souverix.v1.rollout_pb2 import RolloutWave

#: Stands for an encrypted value. As long as its line stays, the value does.
SECRET = "(secret)"  # noqa: S105 it hides one

#: Follows an item of a list that no line can say, such as a label with a line break. Lists are written as a whole.
INEXACT = "(not editable here)"

#: Options that change single keys, and leave the others.
_BY_KEY = ("assignments", *COMPONENT_FIELDS)


class Editor:
    """The form of `set KIND`. It has those of its `options` whose present value can be shown."""

    def __init__(self, kind: Resource, options: Mapping[str, click.Option]) -> None:
        self._kind = kind
        self._options = options
        empty = kind.message().spec
        shown = {
            name: each for name, each in options.items() if self._lines(empty, name) is not None
        }
        self.fields = fields_of(shown)
        self._labels = {each.name: each.label for each in self.fields}
        self.fields += [Field(name) for name in ("unset", "unset-config") if name in options]

    async def prepare(self, client: AsyncClient, form: Form) -> Draft:
        """Applies the person's changes to the resource as it is now. Raises `ClientError`.

        The hidden field `before` has the values that the person started from.
        """
        resource = self._kind.resource_in(await client.call(self._kind.get_request(form["name"])))
        now = {name: self._lines(resource.spec, name) or [] for name in self._labels}
        before, wanted = now, now
        if form.get("before"):
            before = self._read(form["before"])
            typed = {n: _with_component(resource.spec, n, lines_of(form[n])) for n in now}
            wanted = {n: self._merged(n, before[n], typed[n], now[n]) for n in now}
        changed = [name for name in now if wanted[name] != now[name]]
        values: dict[str, list[str]] = {}
        for name in changed:
            for option, value in self._changes(name, now[name], wanted[name]):
                values.setdefault(option, []).append(value)
        alert = ""
        if any(each.partition("=")[2].strip() == SECRET for each in values.get("config", ())):
            alert = f"A secret cannot be renamed or copied here. Leave each line with {SECRET} as it was, or delete it."
        if any(each.endswith(INEXACT) for lines in values.values() for each in lines):
            alert = f"Saving would alter a line with {INEXACT}. Replace that line, or use the command line."
        if alert:
            values = {}
        if values:
            values |= {"name": [resource.name], "etag": lines_of(resource.etag)}
            values["reason"] = lines_of(form["reason"])
        if form.get("before") and form["etag"] != resource.etag:
            who = getattr(resource, "update_principal", "") or "Somebody"
            theirs = ", ".join(self._labels[name] for name in now if before[name] != now[name])
            alert = (
                f"{who} has changed this {self._kind.noun} while you were editing{theirs and f': {theirs}'}. Nothing"
                " was saved yet. The form now has their changes, and yours on top."
            )
        texts = {name: "\n".join(lines) for name, lines in wanted.items()}
        return Draft(
            {**form, **texts, "etag": resource.etag, "before": json.dumps(now)},
            values or None,
            [self._row(name, now[name], wanted[name]) for name in changed],
            alert,
        )

    def _read(self, text: str) -> dict[str, list[str]]:
        try:
            found = json.loads(text)
            return {name: list(map(str, found[name])) for name in self._labels}
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            raise BadInput("the form is incomplete; open it again") from error

    def _merged(self, name: str, before: list[str], mine: list[str], now: list[str]) -> list[str]:
        """Returns the lines of a field with the changes of both the person and a colleague."""
        option = self._options[name]
        if mine == before:
            return now
        if now == before or not option.multiple:
            return mine
        added = _without(mine, before)
        key = _key if "=" in (option.metavar or "") else str
        touched = set(map(key, (*added, *_without(before, mine))))
        return [*(each for each in now if key(each) not in touched), *added]

    def _changes(self, name: str, old: list[str], new: list[str]) -> Iterator[tuple[str, str]]:
        """Yields the options that change a field, with their values."""
        option = self._options[name]
        if option.name in _BY_KEY:
            yield from ((name, each) for each in _without(new, old))
            for key in _without(list(map(_key, old)), list(map(_key, new))):
                yield ("unset-config", key) if name == "config" else (name, f"{key}=")
        elif new:
            yield from ((name, each) for each in new)
        else:
            yield (name, "no") if option.secondary_opts else ("unset", name)

    def _row(self, name: str, old: list[str], new: list[str]) -> tuple[str, str, str]:
        if self._options[name].name in _BY_KEY:
            old, new = _without(old, new), _without(new, old)
        return self._labels[name], "\n".join(old), "\n".join(new)

    def _lines(self, spec: Any, name: str) -> list[str] | None:
        """Returns the value of a field as its option takes it, or None if a form cannot edit it."""
        if name == "config" and "unset-config" in self._options:
            return [
                f"{component}:{key}={text}"
                for component, each in sorted(spec.components.items())
                for key, text in flattened(whole_numbers(MessageToDict(each.configuration)))
                if _is_plain(key.replace(".", ""))
            ]
        if name == "wave":
            return list(map(_wave, spec.strategy.waves))
        if part := COMPONENT_FIELDS.get(str(self._options[name].name)):
            parts = {key: getattr(each, part) for key, each in spec.components.items()}
            return [f"{key}={text}" for key, text in sorted(parts.items()) if text]
        if not (found := field_of(spec, self._options[name])):
            return None
        path, field = found
        value = attrgetter(path)(spec)
        if isinstance(value, Mapping):
            return [_item(key, str(value[key])) for key in sorted(value)]
        if field.message_type:
            if field.message_type.name != "Duration":
                return None
            return [format_exact_duration(seconds_of(value))] if value.ByteSize() else []
        items = list(filter(None, value if field.is_repeated else [value]))
        if field.enum_type:
            return [plain(enum_name(field.enum_type, each)) for each in items]
        if field.is_repeated:
            return [_item(str(each)) for each in items]
        return ["yes" if each is True else " ".join(lines_of(str(each))) for each in items]


def flattened(document: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yields the path and the value of each field of a configuration, as --config reads them.

    A name that no path can say is in quotes.
    """
    for name, value in sorted(document.items()):
        key = prefix + (name if _is_plain(name) else json.dumps(name))
        if isinstance(value, dict) and value and all(map(_is_plain, value)):
            yield from flattened(value, f"{key}.")
        else:
            yield key, _text(value)


def _with_component(spec: Any, name: str, lines: list[str]) -> list[str]:
    """Adds the only component's name to lines that omit it, so that they replace the lines that were shown."""
    if len(components := list(getattr(spec, "components", ()))) != 1:
        return lines
    if name == "version":
        return [each if "=" in each else f"{components[0]}={each}" for each in lines]
    if name == "config":
        return [each if ":" in _key(each) else f"{components[0]}:{each}" for each in lines]
    return lines


def _wave(wave: RolloutWave) -> str:
    line = format_wave(wave)
    with suppress(BadInput):
        if read_wave(line) == wave:
            return line
    return f"{json.dumps(line)} {INEXACT}"


def _item(*parts: str) -> str:
    """Returns the line of an item of a list, or of a key and its value."""
    line = "=".join(parts)
    is_exact = line.isprintable() and all(each == each.strip() for each in parts)
    return line if is_exact and "=" not in "".join(parts[:-1]) else f"{json.dumps(line)} {INEXACT}"


def _text(value: Any) -> str:
    if isinstance(value, str) and value.isprintable():
        if value.startswith(PREFIX):
            return SECRET
        with suppress(BadInput):
            if read_flag_value(value.strip(), "") == value:
                return value
    return json.dumps(value, ensure_ascii=False, sort_keys=True)


def _is_plain(name: str) -> bool:
    return name.isprintable() and name == name.strip() != "" and not set(name) & set('.="')


def _key(line: str) -> str:
    return line.partition("=")[0].strip()


def _without(lines: Sequence[str], others: Sequence[str]) -> list[str]:
    unwanted = set(others)
    return [each for each in lines if each not in unwanted]
