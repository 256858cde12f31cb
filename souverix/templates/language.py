"""What a template can do: Jinja2's immutable sandbox, adapted to configuration files. Only `sandbox` runs this.

Any value can be a secret, and a template can put it into the text of an exception. So messages are made here, from the
template's own text and the names of fields.
"""

from __future__ import annotations

import json
import re
import traceback
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from jinja2 import StrictUndefined, TemplateSyntaxError, Undefined, UndefinedError, meta, nodes
from jinja2.exceptions import SecurityError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from souverix.settings.config_files import ALL_LABELS
from souverix.templates.rendering import MAX_OUTPUT_BYTES

_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")

_MAX_MESSAGE: Final = 500
"""Characters. A message travels in reports."""

_CAUSES: Final[dict[type[Exception], str]] = {
    MemoryError: "it needs too much memory",
    RecursionError: "it is nested too deeply",
    SecurityError: "templates cannot change values, or use Python's internals",
    UndefinedError: "a variable, field or item does not exist",
}


class _Refused(Exception):
    """Its text contains no value."""


class _Fields(dict[Any, Any]):
    """An object of the context, which knows its place there."""

    _place: str


class _Multiline:
    """A text with control characters. Only the filters `multiline` and `tojson` can read it."""

    def __init__(self, text: str, place: str) -> None:
        self._text, self._place = text, place

    def _refuse(self, *_: object) -> NoReturn:
        raise _Refused(
            f"{self._place} has a line break or another control character: remove it, or use the filter multiline"
        )

    __repr__ = __getitem__ = __add__ = __radd__ = __lt__ = __gt__ = _refuse


class _Environment(ImmutableSandboxedEnvironment):
    """The environment of one template."""

    def __init__(self, source: str) -> None:
        super().__init__(
            undefined=StrictUndefined,
            finalize=_printed,
            keep_trailing_newline=True,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        self._source = source
        del self.filters["random"], self.globals["lipsum"]
        self.filters.update(multiline=_plain, tojson=_to_json)

    def getattr(self, obj: Any, attribute: str) -> Any:
        # A field may have the name of a method, such as `keys` or `update`.
        if isinstance(obj, _Fields) and (
            attribute in obj or attribute not in ("get", "items", "keys", "values")
        ):
            return self.getitem(obj, attribute)
        return super().getattr(obj, attribute)

    def getitem(self, obj: Any, argument: Any) -> Any:
        if not isinstance(obj, _Fields):
            return super().getitem(obj, argument)
        if argument in obj:
            return obj[argument]
        name = argument if str(argument) in self._source else "(a computed name)"
        hint = f"{obj._place}.{name} is missing: declare it, or use the filter default"
        return self.undefined(hint, exc=_Refused)  # type: ignore[arg-type]


def answer(templates: dict[str, str], context: dict[str, Any] | None) -> dict[str, Any]:
    """The filled `texts` and the `labels` that they depend on, or an `error`. No context: only compiles."""
    variables = {name: _guarded(each, name) for name, each in (context or {}).items()}
    texts: list[str] = []
    labels: set[str] = set()
    room_bytes = MAX_OUTPUT_BYTES
    for path, source in templates.items():
        try:
            environment = _Environment(source)
            tree = environment.parse(source)
            labels.update(_labels_in(tree))
            _check(tree)
            template = environment.from_string(tree)
            texts.append(_joined(template.generate(variables), room_bytes) if context else "")
            room_bytes -= len(texts[-1].encode())
        except Exception as error:  # noqa: BLE001 a template can raise anything
            return {"error": _message(path, error)[:_MAX_MESSAGE]}
    return {"texts": texts, "labels": [ALL_LABELS] if ALL_LABELS in labels else sorted(labels)}


def _joined(pieces: Iterator[str], room_bytes: int) -> str:
    text = bytearray()
    for piece in pieces:
        text += piece.encode()
        if len(text) > room_bytes:
            raise _Refused(f"the files are larger than {MAX_OUTPUT_BYTES} bytes in all")
    return text.decode()


def _check(tree: nodes.Template) -> None:
    for node in tree.find_all((nodes.Extends, nodes.Include, nodes.Import, nodes.FromImport)):
        raise TemplateSyntaxError("a template cannot load another one", node.lineno)
    names = list(tree.find_all(nodes.Name))
    # Jinja2 also counts as undeclared what is declared under a condition.
    known = {"values", "labels", *(name.name for name in names if name.ctx != "load")}
    known.update(macro.name for macro in tree.find_all(nodes.Macro))
    unknown = meta.find_undeclared_variables(tree) - known
    for name in names:
        if name.name in unknown:
            cause = f"{name.name} is unknown: write values.{name.name} or labels.{name.name}"
            raise TemplateSyntaxError(cause, name.lineno)


def _labels_in(node: nodes.Node) -> Iterator[str]:
    # From the template's text, not from its run: the names are reported, and a computed one could be a secret.
    match node:
        case nodes.Getattr(node=nodes.Name(name="labels"), attr=name) if not hasattr(dict, name):
            yield name
        case nodes.Getitem(node=nodes.Name(name="labels"), arg=nodes.Const(value=str(name))):
            yield name
        case nodes.Name(name="labels"):
            yield ALL_LABELS
        case _:
            for child in node.iter_child_nodes():
                yield from _labels_in(child)


def _message(path: str, error: Exception) -> str:
    if isinstance(error, TemplateSyntaxError):
        return f"{path}, line {error.lineno}: {error.message}"
    frames = traceback.walk_tb(error.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == "<template>"]
    other = f"an operation does not fit its values ({type(error).__name__})"
    cause = str(error) if isinstance(error, _Refused) else _CAUSES.get(type(error), other)
    return f"{path}, line {lines[-1]}: {cause}" if lines else f"{path}: {cause}"


def _guarded(value: Any, place: str) -> Any:
    match value:
        case dict():
            fields = _Fields(
                (_guarded(name, f"a name in {place}"), _guarded(each, f"{place}.{_escaped(name)}"))
                for name, each in value.items()
            )
            fields._place = place
            return fields
        case list():
            return [_guarded(each, f"{place}[{index}]") for index, each in enumerate(value)]
        case float() if value.is_integer():  # a protobuf Struct has no integers
            return int(value)
        case str() if _CONTROL_CHARACTER.search(value):
            return _Multiline(value, place)
    return value


def _plain(value: Any) -> Any:
    match value:
        case dict():
            return {_plain(name): _plain(each) for name, each in value.items()}
        case list() | tuple():
            return [_plain(each) for each in value]
        case _Multiline():
            return value._text
        case Undefined():
            return str(value)
    return value


def _to_json(value: Any, indent: int | None = None) -> str:
    # Jinja2's own filter is for HTML: it would change a password with & or < for programs that read no \u escapes.
    text = json.dumps(_plain(value), ensure_ascii=False, indent=indent)
    return "\n".join(map(_escaped, text.split("\n")))


def _escaped(text: str) -> str:
    return _CONTROL_CHARACTER.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _printed(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float | Undefined | _Multiline):
        return str(value)
    raise _Refused("this is no text, number or boolean: use a loop, or the filter join or tojson")
