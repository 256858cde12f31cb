"""Writes YAML in block style, with the same text as PyYAML's emitter, which takes 4 ms for a node.

Nearly all lines are a short key with a simple value. They are written here. Every other entry is left to PyYAML, so
this module has no rules for escaping and folding. libyaml is no way out: it escapes and folds differently.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

import yaml

from souverix.cli.output.yaml_dialect import Dumper

#: The emitter folds a value at a space beyond this column.
_WIDTH = 80

#: It writes keys of about 128 characters in another form.
_LONGEST_KEY = 100

_INDENT = "  "

#: Text without any character that has a meaning in YAML at its place.
_SIMPLE_TEXT = re.compile(r"[A-Za-z0-9](?:[\w./+=,()@-]|:(?=\S)| (?=\S))*", re.ASCII)
_SIMPLE_FLOAT = re.compile(r"-?\d+\.\d+")


def emitted(value: Any) -> str:
    """Returns a value as PyYAML writes it, without a final line break."""
    text: str = yaml.dump(value, Dumper=Dumper, sort_keys=False, allow_unicode=True)
    return text.removesuffix("\n").removesuffix("\n...")


def written(value: Any) -> str:
    """Returns the same as `emitted`, except that an object which occurs twice is written twice, without an alias."""
    if not _is_block(value):
        return emitted(value)
    lines: list[str] = []
    _write_block(value, "", "", lines)
    return "\n".join(lines)


def _is_block(value: Any) -> bool:
    return type(value) in (dict, list) and bool(value)


def _write_block(block: Any, lead: str, indent: str, lines: list[str]) -> None:
    """`lead` takes the place of `indent` in the first line: it has the dashes of the lists that begin there."""
    deeper = indent + _INDENT
    if type(block) is list:
        for item in block:
            if _is_block(item):
                _write_block(item, f"{lead}- ", deeper, lines)
            else:
                lines.append(_line(f"{lead}- ", item) or _emitted_at([item], lead))
            lead = indent
        return
    for key, item in block.items():
        name = _simple_text(key) if type(key) is str and len(key) <= _LONGEST_KEY else ""
        if name and _is_block(item):
            lines.append(f"{lead}{name}:")
            below = indent if type(item) is list else deeper
            _write_block(item, below, below, lines)
        else:
            line = name and _line(f"{lead}{name}: ", item)
            lines.append(line or _emitted_at({key: item}, lead))
        lead = indent


def _line(start: str, value: Any) -> str:
    """Returns the line that ends with a simple value; empty for any other value."""
    kind = type(value)
    if kind is str:
        text = _simple_text(value)
        if " " in text and len(start) + len(text) > _WIDTH:
            return ""
    elif kind in (int, bool, dict, list):
        text = str(value).lower()
    else:
        text = repr(value) if kind is float and _SIMPLE_FLOAT.fullmatch(repr(value)) else ""
    return text and start + text


@lru_cache(maxsize=4096)
def _simple_text(text: str) -> str:
    """Returns a simple text, in quotes if it would be read as another type; empty for any other text."""
    if not _SIMPLE_TEXT.fullmatch(text):
        return ""
    other_types = Dumper.yaml_implicit_resolvers.get(text[0], ())
    return f"'{text}'" if any(pattern.match(text) for _, pattern in other_types) else text


def _emitted_at(entry: Any, lead: str) -> str:
    """Lets PyYAML write the only entry of a block at the column behind `lead`, by nesting it in as many lists."""
    for _ in range(len(lead) // len(_INDENT)):
        entry = [entry]
    return lead + emitted(entry)[len(lead) :]
