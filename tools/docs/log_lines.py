"""Generates the page of log lines from the calls of loggers, with the advice of docs/reference/log-lines.toml."""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass

from tools.docs.markdown import table
from tools.docs.sources import explanations, modules

HEAD = """\
# Log messages

All Souverix processes log to standard error. This page lists each message with its level and fields. An ellipsis (…)
marks a variable part of a message.
"""

#: Title of a section -> folders of the code, and the format of its lines.
PROGRAMS = {
    "Controller": (
        ("controller", "souverix/payloads", "souverix/tasks.py", "souverix/telemetry", "souverix/tunnels"),
        ("Each line is a JSON object with the keys `time`, `level`, `logger` and `message`, plus the listed fields."),
    ),
    "Agent and relay": (("souverix/node",), "Each line has the form `time level event key=value …`."),
    "Console": (("souverix/console",), "Each line is plain text."),
    "Kafka exporter": (("souverix/export",), "Each line has the form `time level message`."),
}

#: Method of a logger -> level. The most severe level is listed first.
LEVELS = {"exception": "error", "error": "error", "warning": "warning", "info": "info", "log": "varies"}


@dataclass(frozen=True, slots=True)
class LogLine:
    """One call of a logger."""

    level: str
    message: str
    fields: tuple[str, ...]


def page() -> str:
    """Returns the page. Raises `ValueError` if there is advice for a message that the code does not log."""
    explained = explanations("log-lines.toml")
    sections = [HEAD]
    for title, (folders, about) in PROGRAMS.items():
        advice = explained.get(title, {})
        fields: dict[tuple[str, str], set[str]] = {}
        for line in log_lines(*folders):
            fields.setdefault((line.level, line.message), set()).update(line.fields)
        if stale := advice.keys() - {message for _, message in fields}:
            raise ValueError(f"log-lines.toml lists messages that are not in the code: {sorted(stale)}")
        sections += [f"## {title}\n", f"{about}\n"]
        for level in dict.fromkeys(LEVELS.values()):
            rows = [
                (f"`{message}`", _names(names), advice.get(message, ""))
                for (its_level, message), names in sorted(fields.items())
                if its_level == level
            ]
            if rows:
                sections += [f"### Level: {level}\n", table(("Message", "Fields", "Meaning"), rows)]
    return "\n".join(sections)


def log_lines(*folders: str) -> Iterator[LogLine]:
    """Yields the calls of loggers below some folders of the repository."""
    for _, module in modules(*folders, containing=rf"\.({'|'.join(LEVELS)})\("):
        for node in ast.walk(module):
            match node:
                case ast.Call(
                    ast.Attribute(logger, method),
                    [ast.Constant(str(message)), *_] | [_, ast.Constant(str(message)), *_],
                    keywords,
                ) if method in LEVELS and "log" in ast.unparse(logger).lower():
                    fields = [name for keyword in keywords for name in _fields(keyword)]
                    if method == "exception":
                        fields.append("exception")
                    message = re.sub(r"%[.\d]*[sdfrx]", "…", message)
                    yield LogLine(LEVELS[method], message, tuple(fields))


def _fields(keyword: ast.keyword) -> list[str]:
    match keyword:
        case ast.keyword("extra", ast.Dict(keys)):
            return [str(key.value) for key in keys if isinstance(key, ast.Constant)]
        case ast.keyword("exc_info"):
            return ["exception"]
        case ast.keyword(str(name)) if name != "extra":
            return [name]
    return []


def _names(names: set[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(names))
