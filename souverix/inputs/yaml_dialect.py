"""A YAML dialect in which unquoted scalars are interpreted as in JSON.

YAML 1.1 reads `off` as false, 0644 as 420 and 02:00 as 120. This dialect reads all three as strings. Numbers are never
rounded or rewritten.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any

import yaml

from souverix.inputs.document_values import (
    MAX_DEPTH,
    TOO_DEEP,
    Secret,
    find_rewritten_number,
    parse_exact_integer,
    parse_finite_float,
)
from souverix.inputs.text import MAX_INPUT_BYTES, InputError, describe_character

SECRET_TAG = "!secret"  # noqa: S105 only a tag

_INT, _FLOAT, _MERGE, _STRING = (f"tag:yaml.org,2002:{name}" for name in ("int", "float", "merge", "str"))
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?", re.ASCII)
_PLAIN_SCALARS = {
    "tag:yaml.org,2002:bool": (re.compile(r"true|True|TRUE|false|False|FALSE"), "tTfF"),
    _INT: (re.compile(r"-?(?:0|[1-9][0-9]*)", re.ASCII), "-0123456789"),
    _FLOAT: (_NUMBER, "-0123456789"),
    "tag:yaml.org,2002:null": (re.compile(r"~|null|Null|NULL|"), ["~", "n", "N", ""]),
    _MERGE: (re.compile(r"<<"), "<"),
}

#: Text that is copied from a web page can have U+00A0 in place of a space. YAML would read `port:`, U+00A0 and `1` as
#: one string.
_NO_BREAK_SEPARATOR = re.compile(r"^[ -]*\xa0|:\xa0", re.MULTILINE)
_NO_BREAK_CAUSE = "a no-break space (U+00A0) is not whitespace in YAML; replace it with a space, or quote the string"


class _Loader(yaml.CSafeLoader):
    """A loader for protobuf's JSON mapping. It uses libyaml, because PyYAML's own scanner rejects valid tabs."""


_Loader.yaml_implicit_resolvers = {}


class Dumper(yaml.SafeDumper):
    """Quotes every string that this dialect or a YAML 1.1 parser would read as another type."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        """Has U+0085 escaped, which only double quotes allow. Parsers would read it as a line break."""
        return super().represent_scalar(tag, value, '"' if "\x85" in value else style)


for _tag, (_pattern, _first) in _PLAIN_SCALARS.items():
    _Loader.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern.pattern})\Z", re.ASCII), _first)
Dumper.add_implicit_resolver(_FLOAT, re.compile(rf"{_NUMBER.pattern}\Z", re.ASCII), "-0123456789")
Dumper.add_implicit_resolver("!no-break", re.compile(rf"(?s:.*?)(?:{_NO_BREAK_SEPARATOR.pattern})"), None)


def parse_yaml(text: str) -> list[Any]:
    """Parses documents separated by `---`. Values tagged `!secret` become `Secret`. Raises `InputError`."""
    with _explain_errors(text):
        _check_events(text)
        try:
            return list(yaml.load_all(text, _Loader))
        except InputError:
            raise
        except (ValueError, LookupError, AttributeError) as error:  # PyYAML's errors for values like `!!bool maybe`.
            raise InputError("cannot read a value as the type in its !! tag; remove the tag") from error


def compose_yaml(text: str) -> list[yaml.Node]:
    """Returns the syntax tree of each document, which has the positions of its values. Raises `InputError`."""
    with _explain_errors(text):
        _check_events(text)
        return list(yaml.compose_all(text, _Loader))


def count_secrets(text: str) -> int:
    """Returns the number of `!secret` tags in text that `parse_yaml` accepts."""
    return sum(getattr(event, "tag", None) == SECRET_TAG for event in yaml.parse(text, _Loader))


def resolve_entries(mapping: yaml.MappingNode) -> dict[str, tuple[yaml.Node, yaml.Node]]:
    """Returns the key node and the value node of each entry, including merged entries. Raises `InputError`.

    The mapping's own keys override merged keys. In `<<: [*a, *b]`, the keys of `a` override those of `b`.
    """
    merged: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    own: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    has_merge_key = False
    for key, value in mapping.value:
        if key.tag == _MERGE:
            if has_merge_key:
                raise InputError("duplicate key '<<'; to merge several mappings, write <<: [*a, *b]", _get_line(key))
            has_merge_key = True
            for source in reversed(value.value) if isinstance(value, yaml.SequenceNode) else [value]:
                if not isinstance(source, yaml.MappingNode):
                    raise InputError("the value of << must be a mapping or a list of mappings", _get_line(key))
                merged |= resolve_entries(source)
        elif not isinstance(key, yaml.ScalarNode):
            raise InputError("a key must be a string; quote text that contains {{ or [", _get_line(key))
        elif key.tag != _STRING:
            name = "a !secret key" if key.tag == SECRET_TAG else f"key {key.value}"
            raise InputError(f"{name} is not a string; quote it", _get_line(key))
        elif key.value in own:
            raise InputError(f"duplicate key {key.value!r}", _get_line(key))
        else:
            own[key.value] = key, value
    return merged | own


def find_field_line(text: str, document_number: int, path: str) -> int:
    """Returns the line of a field, such as "policy.spec.tags[1]", or of its closest ancestor. Returns 0 if unknown.

    `text` must be valid for `parse_documents`. Documents and lines are numbered from 1.
    """
    try:
        node = next(islice(yaml.compose_all(text, _Loader), document_number - 1, None), None)
    except yaml.YAMLError:  # Some JSON is not YAML.
        return 0
    line, remaining_path = 0, f".{path}"
    while isinstance(node, yaml.CollectionNode):
        if isinstance(node, yaml.MappingNode):
            children = [(f".{name}", key, value) for name, (key, value) in resolve_entries(node).items()]
        else:
            children = [(f"[{index}]", item, item) for index, item in enumerate(node.value)]
        for segment, start, child in children:
            if f"{remaining_path}.".startswith((f"{segment}.", f"{segment}[")):
                node, line, remaining_path = child, _get_line(start), remaining_path.removeprefix(segment)
                break
        else:
            break
    return line


@dataclass(slots=True)
class _OpenValue:
    """A value whose end the parser has not reached yet."""

    anchor: str | None
    #: Where the value starts in the text with its aliases expanded, in characters.
    start: int
    #: The number of levels of lists and mappings in the value so far, including the value itself.
    depth: int


def _check_events(text: str) -> None:
    """Raises `InputError` if the text would be too large or too deep with each alias replaced by its value, or
    if an unquoted string hides a no-break space.

    This uses only the parser's events, so nothing is expanded. It must precede composing, because libyaml's composer
    recurses without a limit and would overflow the C stack.
    """
    anchors: dict[str | None, tuple[int, int]] = {}  # The expanded size and the depth of each complete value.
    open_values: list[_OpenValue] = []
    added_size = 0  # The number of characters that the aliases so far stand for.
    for event in yaml.parse(text, _Loader):
        if isinstance(event, yaml.CollectionStartEvent):
            anchors.pop(event.anchor, None)
            open_values.append(_OpenValue(event.anchor, _get_start(event) + added_size, 1))
            depth = 0
        elif isinstance(event, yaml.CollectionEndEvent):
            value = open_values.pop()
            depth = value.depth
            anchors[value.anchor] = _get_start(event) + added_size - value.start, depth
        elif isinstance(event, yaml.ScalarEvent):
            if not event.style and "\xa0" in event.value and _NO_BREAK_SEPARATOR.search(event.value):
                raise InputError(_NO_BREAK_CAUSE, _get_line(event))
            anchors[event.anchor] = len(event.value), 0
            continue
        elif isinstance(event, yaml.AliasEvent):
            if event.anchor not in anchors:
                cause = "an alias must follow the end of its anchor's value; quote a string that starts with *"
                raise InputError(cause, _get_line(event))
            size, depth = anchors[event.anchor]
            added_size += size
            if len(text) + added_size > MAX_INPUT_BYTES:
                cause = f"the aliases expand the text beyond the size limit of {MAX_INPUT_BYTES} bytes"
                raise InputError(cause, _get_line(event))
        else:
            continue
        if len(open_values) + depth > MAX_DEPTH:
            raise InputError(TOO_DEEP, _get_line(event))
        if open_values:
            open_values[-1].depth = max(open_values[-1].depth, depth + 1)


def _get_start(event: Any) -> int:
    return int(event.start_mark.index)


def _get_line(node_or_event: Any) -> int:
    return int(node_or_event.start_mark.line) + 1


@contextmanager
def _explain_errors(text: str) -> Iterator[None]:
    """Converts PyYAML's errors to `InputError`. The message does not quote the line, which may contain a secret."""
    try:
        yield
    except yaml.reader.ReaderError as error:
        line = text.encode().count(b"\n", 0, error.position) + 1
        raise InputError(f"not valid YAML: {error.reason} (U+{error.character:04X})", line) from error
    except yaml.MarkedYAMLError as error:
        mark, cause = error.problem_mark, ", ".join(filter(None, (error.context, error.problem)))
        if mark is None:
            raise InputError(f"not valid YAML: {cause}") from error
        if text.startswith("\t", mark.index):
            cause = "a tab cannot be used for indentation; use spaces"
            if error.context == "while scanning a block scalar":
                cause += ", or an indentation indicator such as |2 if the string starts with a tab"
        elif _NO_BREAK_SEPARATOR.search("\n".join(text.split("\n")[max(mark.line - 1, 0) : mark.line + 1])):
            cause += f"; {_NO_BREAK_CAUSE}"
        elif isinstance(error, yaml.scanner.ScannerError):
            cause += describe_character(text, mark.index)
            # The scanner notices an unclosed quote or a missing colon only on a later line.
            mark = error.context_mark or mark
        line = min(mark.line, text.rstrip().count("\n")) + 1
        raise InputError(f"not valid YAML: {cause}", line) from error


def _construct_mapping(loader: _Loader, node: yaml.Node) -> dict[str, Any]:
    if not isinstance(node, yaml.MappingNode):
        raise InputError("a !!map value must be a mapping", _get_line(node))
    return {name: loader.construct_object(value, deep=True) for name, (_, value) in resolve_entries(node).items()}


def _construct_number(loader: _Loader, node: yaml.ScalarNode) -> int | float:
    text = loader.construct_scalar(node)
    try:
        number = parse_exact_integer(text) if node.tag == _INT else parse_finite_float(text)
    except ValueError as error:
        raise InputError(str(error), _get_line(node)) from error
    if printed := find_rewritten_number(text):
        raise InputError(
            f"{text[:40]} would be stored as the number {printed}; quote it to keep it as a string, or write {printed}",
            _get_line(node),
        )
    return number


def _construct_secret(_: _Loader, node: yaml.Node) -> Secret:
    if not isinstance(node, yaml.ScalarNode) or not node.value:
        raise InputError("a !secret value must be a non-empty string", _get_line(node))
    return Secret(node.value)


_Loader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_mapping)
_Loader.add_constructor(SECRET_TAG, _construct_secret)
_Loader.add_constructor(_INT, _construct_number)
_Loader.add_constructor(_FLOAT, _construct_number)
