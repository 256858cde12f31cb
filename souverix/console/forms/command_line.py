"""Turns the values of a form into the arguments of its command, and tells which parameters a form may have."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import click

from souverix.cli.program import PROGRAM, program
from souverix.cli.session import Verb
from souverix.client import BadInput
from souverix.console.forms.action import PLACEHOLDER, Action, Field, Values, lines_of

# A shared console must not touch its own files or other addresses for a person. So a form has only parameters whose
# type and whose words in the help are known to stand for plain values.
_SAFE_TYPES = {
    "text", "boolean", "choice", "integer", "integer range", "parse_duration", "parse_selector", "read_action",
    "read_autonomy", "read_wave", "time_ago", "time_in",
}  # fmt: skip
_SAFE_WORDS = {
    "ACTION", "COMMAND", "CONFLICT", "CONTROLLER", "DIGEST", "DOMAIN", "DURATION", "ETAG", "EVENTS", "FIELD", "FILTER",
    "FLAGS", "FREEZE", "FROM", "HEX", "ID", "ITEM", "KEY", "KIND", "LABEL", "LIMIT", "MEMBER", "MODE", "N", "NAME",
    "NODE", "NUMBER", "OPTION", "PERCENT", "PURL", "REASON", "REGION", "REGISTER", "REVISION", "SCORE", "SELECTOR",
    "TAG", "TEXT", "TIME", "TO", "TRANSITION", "UPDATER", "VALUE", "VERSION", "WAVE", "WINDOW", "ZONE",
}  # fmt: skip
#: Options about the run itself, which the console decides.
_OF_THE_RUN = re.compile("--(dry-run|yes|request-id|wait.*)")


class WrongField(BadInput):
    """The value of one field is invalid."""

    def __init__(self, field: str, message: str, next_step: str = "") -> None:
        super().__init__(message, next_step)
        self.field = field


def is_safe(parameter: click.Parameter) -> bool:
    """Tells whether a form may give a value to a parameter."""
    is_argument = isinstance(parameter, click.Argument)
    words = parameter.human_readable_name if is_argument else parameter.metavar or ""
    return (
        parameter.type.name in _SAFE_TYPES
        and _SAFE_WORDS.issuperset(re.findall("[A-Z]+", words))
        and not getattr(parameter, "hidden", False)
        and not _OF_THE_RUN.fullmatch(parameter.opts[-1])
    )


def safe_options(verb: click.Command) -> dict[str, click.Option]:
    """Returns the options that a form may have, by the names of their fields."""
    options = (each for each in verb.params if isinstance(each, click.Option))
    return {each.opts[-1].removeprefix("--"): each for each in options if is_safe(each)}


class CommandLine:
    """The command of an action. Raises `TypeError` if the action declares what a form may not have."""

    def __init__(self, action: Action) -> None:
        self._words = action.command.split()
        self._path = [PROGRAM]
        command: Any = program
        while isinstance(command, click.Group):
            self._path.append(self._words[0])
            _, command, self._words = command.resolve_command(click.Context(command), self._words)
        self.verb: Verb = command
        self.flags = {flag for each in command.params for flag in each.opts}
        self._placeholders = PLACEHOLDER.findall(action.command)
        safe = safe_options(command)
        self.options = {name: safe[name] for name in safe if name not in self._placeholders}
        self.fields = {each.name: each for each in action.fields}
        for name in (*self._placeholders, *self.options.keys() & {"etag"}):
            self.fields.setdefault(name, Field(name))
        reason = Field("reason", "Reason, for the audit log", is_required=action.needs_reason)
        self.fields.setdefault("reason", reason)
        fixed = {word[2:] for word in self._words if word.startswith("--")}
        unsafe = (self.fields.keys() - self._placeholders | fixed) - safe.keys()
        for each in command.params:
            if isinstance(each, click.Argument) and not is_safe(each):
                unsafe.add(each.human_readable_name)
        if unsafe or "--dry-run" not in self.flags or self._path[1] == "edit":
            raise TypeError(f"no form can run {action.command!r} with {sorted(unsafe)}")

    def is_required(self, name: str) -> bool:
        """Tells whether a field needs a value."""
        option = self.options.get(name)
        return self.fields[name].is_required or bool(option and option.required)

    def runs(self, values: Values) -> dict[str, list[str]]:
        """Returns the arguments of each run, by its value of `name`. Raises `BadInput`."""
        names, etags = values.get("name") or [""], values.get("etag", ())
        if len(etags) not in (0, len(names)):
            raise BadInput("the address is incomplete", "go back, and choose again")
        return {
            name: self._arguments({**values, "name": lines_of(name), "etag": lines_of(etag)})
            for name, etag in zip_longest(map(short, names), etags, fillvalue="")
        }

    def text(self, arguments: Sequence[str]) -> str:
        """Returns a run as people type it."""
        return shlex.join([*self._path, *arguments])

    def _arguments(self, values: Values) -> list[str]:
        for name in self._placeholders:
            if any(each.startswith("-") for each in values.get(name, ())):
                raise WrongField(name, "a name cannot begin with a dash")
        arguments: list[str] = []
        for previous, word in zip(["", *self._words], self._words, strict=False):
            # After an option there must be exactly one word, or the next option would become its value.
            if (whole := PLACEHOLDER.fullmatch(word)) and not previous.startswith("--"):
                arguments += values.get(whole[1], ())
            else:
                arguments.append(PLACEHOLDER.sub(lambda m: " ".join(values.get(m[1], ())), word))
        for name in self.fields:
            if name in self.options and (given := values.get(name)):
                for value in given if self.options[name].multiple else [" ".join(given)]:
                    arguments += self._option(name, value)
        return arguments

    def _option(self, name: str, value: str) -> list[str]:
        option = self.options[name]
        if option.is_flag:
            return option.secondary_opts[-1:] if value == "no" else [f"--{name}"]
        if "=" in (option.metavar or ""):
            value = "=".join(each.strip() for each in value.split("=", 1))
        try:
            option.type.convert(value, option, None)
        except (click.BadParameter, BadInput) as error:
            raise WrongField(name, error.message, getattr(error, "next_step", "")) from error
        words = [f"--{name}={value}"] if value.startswith("-") else [f"--{name}", value]
        # On all pages, a domain includes those below it.
        return [*words, "--subtree"] if name == "domain" and "--subtree" in self.flags else words


def short(name: str) -> str:
    """Returns a name as people write it: `d1/p1` for `domains/d1/policies/p1`. Short ones stay."""
    words = name.split("/")
    is_full = words[0] in ("attention", "commands", "conflicts", "domains", "nodes")
    return "/".join(words[1::2]) if is_full and len(words) > 1 else name
