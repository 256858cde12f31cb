"""Generates the page of settings from the declarations of all settings."""

import inspect
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from types import MappingProxyType
from typing import Any, get_type_hints

import click

from controller.config.sections import ControllerConfig
from souverix.console.settings import ConsoleSettings
from souverix.export.settings import ExportSettings
from souverix.node.main import relay
from souverix.node.settings import Settings
from souverix.settings.declaration import TYPE_NAMES, split_annotation

HEAD = """\
# Settings

Configuration files use TOML. Unknown settings and invalid values are rejected. Settings that end in `_s` are durations
in seconds. `souverixctl` is configured with [flags, environment variables and contexts](../use/cli.md) instead.
"""


def page() -> str:
    """Returns the page."""
    options: dict[str | None, str] = {
        option.name: f", `{option.opts[0]}`" for option in relay.params if isinstance(option, click.Option)
    }
    return "\n".join(
        [
            HEAD,
            *_section("## Controller", "", ControllerConfig),
            *_section("## Agent and relay", "", Settings, options=options),
            *_section("## Shared console", "", ConsoleSettings),
            *_section("## Kafka exporter", "", ExportSettings),
        ]
    )


def _section(
    heading: str,
    place: str,
    kind: type,
    about: str = "",
    outer: type = object,
    options: Mapping[str | None, str] = MappingProxyType({}),
) -> Iterator[str]:
    """Yields the table of a section, then the sections in it.

    `place` is the prefix of the names of inner sections. Settings that the section shares with `outer` are left out.
    `options` has the command line options, by setting.
    """
    hints, comments = get_type_hints(kind, include_extras=True), _comments(kind)
    common = {f.name for b in kind.__bases__ if is_dataclass(b) and issubclass(outer, b) for f in fields(b)}
    rows: list[str] = []
    inner: list[str] = []
    for field in fields(kind):
        part, items, _ = split_annotation(hints[field.name])
        name, comment = f"{place}{field.name}", comments.get(field.name, "")
        if is_dataclass(part) or (items and is_dataclass(items[0])):
            title = f"### `[[{name}]]`" if items else f"### `[{name}]`"
            inner += _section(title, f"{name}.", items[0] if items else part, comment, kind)
        elif field.name not in common:
            setting = f"`{field.name}`{options.get(field.name, '')}"
            value = _accepted(hints[field.name])
            rows.append(f"| {setting} | {value} | {_default(field)} | {comment} |")
    doc = " ".join((kind.__doc__ or "").split())
    yield from (heading, "", f"{doc} {about}".strip(), "")
    yield from ("| Setting | Type | Default | Description |", "|---|---|---|---|", *rows, "", *inner)


def _accepted(hint: object) -> str:
    kind, items, rules = split_annotation(hint)
    words, wanted = TYPE_NAMES.get(kind, "a table"), [rule.expected for rule in rules]
    if items:
        item_type = _accepted(items[-1 if kind is dict else 0])
        return f"{', '.join([words, *wanted])}; each item: {item_type}"
    return ", ".join(wanted) or words


def _default(field: Field[Any]) -> str:
    if field.default is MISSING:
        return "required" if field.default_factory is MISSING else ""
    return "" if field.default in ("", ()) else f"`{json.dumps(field.default, default=str)}`"


def _comments(kind: type) -> dict[str, str]:
    """Returns the comments above the settings of a dataclass and its base classes, by setting."""
    return {
        name: " ".join(lines.replace("#:", "").split())
        for part in filter(is_dataclass, kind.__mro__)
        for lines, name in re.findall(r"((?: +#: .*\n)+) +(\w+):", inspect.getsource(part))
    }
