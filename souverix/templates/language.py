"""The template language: Jinja2's immutable sandbox, adapted to configuration files. Runs only inside `sandbox`.

Any value can be a secret, and a template could leak it through an exception message. Error messages are therefore built
only from the template source and field names.
"""

import base64
import json
import re
import traceback
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NoReturn

from jinja2 import StrictUndefined, Template, TemplateSyntaxError, Undefined, UndefinedError, meta, nodes
from jinja2.exceptions import SecurityError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from souverix.settings.config_files import ALL_LABELS, NODE_LABELS
from souverix.settings.escaping import escape_for_env_file, escape_for_shell
from souverix.templates.rendering import MAX_OUTPUT_BYTES
from souverix.templates.unread_values import MAP_METHODS, ValuePath, find_value_paths, hash_unread_values

_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")

_MAX_MESSAGE: Final = 500
"""Maximum length of an error message in characters. Messages are included in node reports."""

_CAUSES: Final[dict[type[Exception], str]] = {
    MemoryError: "the template uses too much memory",
    RecursionError: "the template is nested too deeply",
    SecurityError: "templates cannot modify values or access Python internals",
    UndefinedError: "a variable, field or item does not exist",
}


class _SafeError(Exception):
    """A rendering error whose message contains no values and is safe to report."""


class _Fields(dict[Any, Any]):
    """An object in the template context that knows its own path, for error messages."""

    _path: str


class _Multiline:
    """A string that contains control characters. Only `multiline` and the quoting and encoding filters can read it."""

    def __init__(self, text: str, path: str) -> None:
        self._text, self._path = text, path

    def _reject(self, *_: object) -> NoReturn:
        raise _SafeError(
            f"{self._path} contains a line break or another control character; remove it, or use the multiline filter"
        )

    __repr__ = __getitem__ = __add__ = __radd__ = __lt__ = __gt__ = _reject


class _Environment(ImmutableSandboxedEnvironment):
    """The environment of one template."""

    def __init__(self, source: str) -> None:
        super().__init__(
            undefined=StrictUndefined,
            finalize=_format_value,
            keep_trailing_newline=True,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        self._source = source
        del self.filters["random"], self.globals["lipsum"]
        self.filters.update(
            multiline=_unwrap_value,
            tojson=_to_json,
            env_quote=_quote_for_env_file,
            shell_quote=_quote_for_shell,
            b64encode=_encode_base64,
        )

    def getattr(self, obj: Any, attribute: str) -> Any:
        # A field may have the name of a method, such as `keys` or `update`.
        if isinstance(obj, _Fields) and (attribute in obj or attribute not in MAP_METHODS):
            return self.getitem(obj, attribute)
        return super().getattr(obj, attribute)

    def getitem(self, obj: Any, argument: Any) -> Any:
        if not isinstance(obj, _Fields):
            return super().getitem(obj, argument)
        if argument in obj:
            return obj[argument]
        name = argument if str(argument) in self._source else "(a computed name)"
        hint = f"{obj._path}.{name} is missing; define it, or use the default filter"
        return self.undefined(hint, exc=_SafeError)  # type: ignore[arg-type]


def render_templates(templates: dict[str, str], context: dict[str, Any] | None) -> dict[str, Any]:
    """Returns the rendered `texts`, the `labels` they use and a digest of the `unread_values`, or an `error`.

    Only compiles the templates if `context` is None.
    """
    variables = {name: _wrap_value(value, name) for name, value in (context or {}).items()}
    texts: list[str] = []
    labels: set[str] = set()
    read_paths: set[ValuePath] = set()
    remaining_bytes = MAX_OUTPUT_BYTES
    for path, source in templates.items():
        try:
            template, label_names, value_paths = _compile(source)
            labels.update(label_names)
            read_paths.update(value_paths)
            texts.append(_join_with_limit(template.generate(variables), remaining_bytes) if context else "")
            remaining_bytes -= len(texts[-1].encode())
        except Exception as error:  # noqa: BLE001 a template can raise anything
            return {"error": _format_error(path, error)[:_MAX_MESSAGE]}
    if ALL_LABELS in labels:
        labels &= {ALL_LABELS, *NODE_LABELS.values()}
    unread_values = hash_unread_values(context["values"], read_paths) if context else ""
    return {"texts": texts, "labels": sorted(labels), "unread_values": unread_values}


@cache
def _compile(source: str) -> tuple[Template, frozenset[str], frozenset[ValuePath]]:
    """Returns a compiled template, and the label names and value paths that it can read."""
    environment = _Environment(source)
    tree = environment.parse(source)
    label_names, value_paths = frozenset(_find_label_names(tree)), frozenset(find_value_paths(tree))
    _validate_template(tree)
    return environment.from_string(tree), label_names, value_paths


def _join_with_limit(chunks: Iterator[str], max_bytes: int) -> str:
    text = bytearray()
    for chunk in chunks:
        text += chunk.encode()
        if len(text) > max_bytes:
            raise _SafeError(f"the rendered files exceed {MAX_OUTPUT_BYTES} bytes in total")
    return text.decode()


def _validate_template(tree: nodes.Template) -> None:
    for node in tree.find_all((nodes.Extends, nodes.Include, nodes.Import, nodes.FromImport)):
        raise TemplateSyntaxError("a template cannot include, import or extend other templates", node.lineno)
    names = list(tree.find_all(nodes.Name))
    # Jinja2 also reports conditionally assigned variables as undeclared.
    known_names = {"values", "labels", "node", *(name.name for name in names if name.ctx != "load")}
    known_names.update(macro.name for macro in tree.find_all(nodes.Macro))
    unknown_names = meta.find_undeclared_variables(tree) - known_names
    for name in names:
        if name.name in unknown_names:
            cause = f"unknown variable {name.name}; use values.{name.name} or labels.{name.name}"
            raise TemplateSyntaxError(cause, name.lineno)


def _find_label_names(node: nodes.Node) -> Iterator[str]:
    # Use static analysis, because the names are reported and a name computed at run time could contain a secret.
    match node:
        case nodes.Getattr(node=nodes.Name(name="labels"), attr=name) if not hasattr(dict, name):
            yield name
        case nodes.Getitem(node=nodes.Name(name="labels"), arg=nodes.Const(value=str(name))):
            yield name
        case nodes.Name(name="labels"):
            yield ALL_LABELS
        case nodes.Getattr(node=nodes.Name(name="node"), attr=name) if name in NODE_LABELS:
            yield NODE_LABELS[name]
        case nodes.Name(name="node"):
            yield from NODE_LABELS.values()
        case _:
            for child in node.iter_child_nodes():
                yield from _find_label_names(child)


def _format_error(path: str, error: Exception) -> str:
    if isinstance(error, TemplateSyntaxError):
        return f"{path}, line {error.lineno}: {error.message}"
    frames = traceback.walk_tb(error.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == "<template>"]
    default_cause = f"invalid operation for the given values ({type(error).__name__})"
    cause = str(error) if isinstance(error, _SafeError) else _CAUSES.get(type(error), default_cause)
    return f"{path}, line {lines[-1]}: {cause}" if lines else f"{path}: {cause}"


def _wrap_value(value: Any, path: str) -> Any:
    match value:
        case dict():
            fields = _Fields(
                (_wrap_value(name, f"a key in {path}"), _wrap_value(item, f"{path}.{_escape_control_characters(name)}"))
                for name, item in value.items()
            )
            fields._path = path
            return fields
        case list():
            return [_wrap_value(item, f"{path}[{index}]") for index, item in enumerate(value)]
        case float() if value.is_integer():  # A protobuf Struct represents integers as floats.
            return int(value)
        case str() if _CONTROL_CHARACTER.search(value):
            return _Multiline(value, path)
    return value


def _unwrap_value(value: Any) -> Any:
    match value:
        case dict():
            return {_unwrap_value(name): _unwrap_value(item) for name, item in value.items()}
        case list() | tuple():
            return [_unwrap_value(item) for item in value]
        case _Multiline():
            return value._text
        case Undefined():
            return str(value)
    return value


def _to_json(value: Any, indent: int | None = None) -> str:
    # Jinja2's own filter escapes & and < for HTML, which corrupts passwords for programs that do not decode \u escapes.
    text = json.dumps(_unwrap_value(value), ensure_ascii=False, indent=indent)
    return "\n".join(map(_escape_control_characters, text.split("\n")))


def _quote_for_env_file(value: Any) -> str:
    return f'"{escape_for_env_file(_format_variable(value))}"'


def _quote_for_shell(value: Any) -> str:
    # Unlike shlex.quote, always add quotes, so that a value is never parsed as a keyword or an assignment.
    return f"'{escape_for_shell(_format_variable(value))}'"


def _format_variable(value: Any) -> str:
    text = _format_value(_unwrap_value(value))
    if "\0" in text:
        raise _SafeError("a variable cannot contain a NUL character; use the b64encode filter")
    return text


def _encode_base64(value: Any) -> str:
    return base64.b64encode(_format_value(_unwrap_value(value)).encode()).decode()


def _escape_control_characters(text: str) -> str:
    return _CONTROL_CHARACTER.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float | Undefined | _Multiline):
        return str(value)
    raise _SafeError("only strings, numbers and booleans can be printed; use a loop, or the join or tojson filter")
