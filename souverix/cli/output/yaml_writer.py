"""A fast block-style YAML writer that produces the same output as PyYAML, which takes 4 ms per node resource.

Nearly all lines consist of a short key and a simple value, and are formatted directly. Other entries are delegated to
PyYAML, so this module needs no escaping or folding rules. libyaml is not used because it escapes and folds differently.
"""

import re
from functools import lru_cache
from typing import Any

import yaml

from souverix.inputs.yaml_dialect import Dumper

#: PyYAML folds a value at the first space beyond this column.
_WIDTH = 80

#: PyYAML switches to explicit key syntax at about 128 characters.
_MAX_KEY_LENGTH = 100

_INDENT = "  "

#: Matches strings that contain no YAML syntax.
_SIMPLE_TEXT = re.compile(r"[A-Za-z0-9](?:[\w./+=,()@-]|:(?=\S)| (?=\S))*", re.ASCII)
_SIMPLE_FLOAT = re.compile(r"-?\d+\.\d+")


def dump_with_pyyaml(value: Any) -> str:
    """Formats a value with PyYAML, without a trailing newline."""
    text: str = yaml.dump(value, Dumper=Dumper, sort_keys=False, allow_unicode=True)
    return text.removesuffix("\n").removesuffix("\n...")


def dump_yaml(value: Any) -> str:
    """Formats a value like `dump_with_pyyaml`, except that repeated objects are written out instead of aliased."""
    if not _is_block(value):
        return dump_with_pyyaml(value)
    lines: list[str] = []
    _write_block(value, "", "", lines)
    return "\n".join(lines)


def _is_block(value: Any) -> bool:
    return type(value) in (dict, list) and bool(value)


def _write_block(block: Any, prefix: str, indent: str, lines: list[str]) -> None:
    """Appends a mapping or list to `lines`.

    The first line starts with `prefix`, which includes the dashes of enclosing list items. Later lines start with
    `indent`.
    """
    nested_indent = indent + _INDENT
    if type(block) is list:
        for item in block:
            if _is_block(item):
                _write_block(item, f"{prefix}- ", nested_indent, lines)
            else:
                lines.append(_format_simple_line(f"{prefix}- ", item) or _dump_indented([item], prefix))
            prefix = indent
        return
    for key, item in block.items():
        name = _format_simple_string(key) if type(key) is str and len(key) <= _MAX_KEY_LENGTH else ""
        if name and _is_block(item):
            lines.append(f"{prefix}{name}:")
            child_indent = indent if type(item) is list else nested_indent
            _write_block(item, child_indent, child_indent, lines)
        else:
            line = name and _format_simple_line(f"{prefix}{name}: ", item)
            lines.append(line or _dump_indented({key: item}, prefix))
        prefix = indent


def _format_simple_line(prefix: str, value: Any) -> str:
    """Returns `prefix` followed by a simple value, or an empty string if the value must be formatted by PyYAML."""
    kind = type(value)
    if kind is str:
        text = _format_simple_string(value)
        if " " in text and len(prefix) + len(text) > _WIDTH:
            return ""
    elif kind in (int, bool, dict, list):
        text = str(value).lower()
    else:
        text = repr(value) if kind is float and _SIMPLE_FLOAT.fullmatch(repr(value)) else ""
    return text and prefix + text


@lru_cache(maxsize=4096)
def _format_simple_string(text: str) -> str:
    """Formats a string, quoted if it would parse as another type. Returns an empty string if it needs PyYAML."""
    if not _SIMPLE_TEXT.fullmatch(text):
        return ""
    other_types = Dumper.yaml_implicit_resolvers.get(text[0], ())
    return f"'{text}'" if any(pattern.match(text) for _, pattern in other_types) else text


def _dump_indented(entry: Any, prefix: str) -> str:
    """Formats a single-entry block with PyYAML, nesting it in lists to reproduce the indentation of `prefix`."""
    for _ in range(len(prefix) // len(_INDENT)):
        entry = [entry]
    return prefix + dump_with_pyyaml(entry)[len(prefix) :]
