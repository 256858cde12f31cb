"""Converts form values to command arguments, and restricts which command parameters a form may set."""

import re
import shlex
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

import click

from souverix.cli.program import PROGRAM, program
from souverix.cli.session import Verb
from souverix.client import BadInput
from souverix.console.forms.action import PLACEHOLDER, Field, FormAction, FormValues, is_script_parameter, split_lines

# Users of a shared console must not be able to make it read local files or connect to other hosts. A form may therefore
# set only parameters whose Click type and metavar are on these allowlists.
_SAFE_TYPES = {
    "text", "boolean", "choice", "integer", "integer range", "parse_duration", "parse_selector",
    "parse_autonomy", "parse_wave", "time_ago", "time_in",
}  # fmt: skip
_SAFE_METAVARS = {
    "ACTION", "COMMAND", "CONFLICT", "CONTROLLER", "DIGEST", "DOMAIN", "DURATION", "ETAG", "EVENTS", "FIELD", "FILTER",
    "FLAGS", "FREEZE", "FROM", "HEX", "ID", "ITEM", "KEY", "KIND", "LABEL", "LIMIT", "MEMBER", "N", "NAME",
    "NODE", "NUMBER", "OPTION", "PERCENT", "PURL", "REASON", "REGION", "REGISTER", "REVISION", "SCORE", "SELECTOR",
    "TAG", "TEXT", "TIME", "TO", "TRANSITION", "UPDATER", "VALUE", "VERSION", "WAVE", "WINDOW", "ZONE",
}  # fmt: skip
#: Options that control how a command runs. Only the console itself may set them.
_EXECUTION_OPTIONS = re.compile("--(dry-run|yes|request-id|wait.*)")


class InvalidFieldValue(BadInput):
    """The value of one field is invalid."""

    def __init__(self, field: str, message: str, next_step: str = "") -> None:
        super().__init__(message, next_step)
        self.field = field


def is_safe(parameter: click.Parameter) -> bool:
    """Returns whether a form is allowed to set a command parameter."""
    is_argument = isinstance(parameter, click.Argument)
    metavar = parameter.human_readable_name if is_argument else parameter.metavar or ""
    return (
        parameter.type.name in _SAFE_TYPES
        and _SAFE_METAVARS.issuperset(re.findall("[A-Z]+", metavar))
        and not getattr(parameter, "hidden", False)
        and not _EXECUTION_OPTIONS.fullmatch(parameter.opts[-1])
    )


def safe_options(command: click.Command) -> dict[str, click.Option]:
    """Returns the command options that a form may set, by field name."""
    options = (parameter for parameter in command.params if isinstance(parameter, click.Option))
    return {option.opts[-1].removeprefix("--"): option for option in options if is_safe(option)}


class CommandLine:
    """Builds an action's command line. Raises `TypeError` if the command or one of its fields is unsafe for a form."""

    def __init__(self, action: FormAction) -> None:
        self._words = action.command.split()
        self._path = [PROGRAM]
        command: Any = program
        while isinstance(command, click.Group):
            self._path.append(self._words[0])
            _, command, self._words = command.resolve_command(click.Context(command), self._words)
        self.verb: Verb = command
        self.flags = {flag for parameter in command.params for flag in parameter.opts}
        self._placeholders = PLACEHOLDER.findall(action.command)
        allowed_options = safe_options(command)
        self.options = {name: allowed_options[name] for name in allowed_options if name not in self._placeholders}
        self.fields = {field.name: field for field in action.fields}
        for name in (*self._placeholders, *self.options.keys() & {"etag"}):
            self.fields.setdefault(name, Field(name))
        reason = Field("reason", "Reason (for the audit log)", is_required=action.needs_reason)
        self.fields.setdefault("reason", reason)
        fixed_options = {word[2:] for word in self._words if word.startswith("--")}
        command_fields = {name for name, field in self.fields.items() if not field.kind}
        unsafe_parameters = (command_fields - set(self._placeholders) | fixed_options) - allowed_options.keys()
        for parameter in command.params:
            if isinstance(parameter, click.Argument) and not is_safe(parameter):
                unsafe_parameters.add(parameter.human_readable_name)
        if unsafe_parameters or "--dry-run" not in self.flags or self._path[1] == "edit":
            raise TypeError(
                f"command {action.command!r} cannot be run from a form (unsafe parameters: {sorted(unsafe_parameters)})"
            )

    def is_required(self, name: str) -> bool:
        """Returns whether a field is required."""
        option = self.options.get(name)
        return self.fields[name].is_required or bool(option and option.required)

    def build_runs(self, values: FormValues) -> dict[str, list[str]]:
        """Returns the command arguments for each target, by target name. Raises `BadInput` if a value is invalid."""
        names, etags = values.get("name") or [""], values.get("etag", ())
        if len(etags) not in (0, len(names)):
            raise BadInput(
                "the URL must contain one etag for each selected resource", "go back and select the resources again"
            )
        return {
            name: self._build_arguments({**values, "name": split_lines(name), "etag": split_lines(etag)})
            for name, etag in zip_longest(map(abbreviate_name, names), etags, fillvalue="")
        }

    def format_command(self, arguments: Sequence[str]) -> str:
        """Returns the shell-quoted `souverixctl` command with the given arguments."""
        return shlex.join([*self._path, *arguments])

    def _build_arguments(self, values: FormValues) -> list[str]:
        for name in self._placeholders:
            if any(value.startswith("-") for value in values.get(name, ())):
                raise InvalidFieldValue(name, "a name cannot start with a dash")
        arguments: list[str] = []
        for previous, word in zip(["", *self._words], self._words, strict=False):
            # An option must be followed by exactly one argument, or it would consume the next option as its value.
            if (placeholder := PLACEHOLDER.fullmatch(word)) and not previous.startswith("--"):
                arguments += values.get(placeholder[1], ())
            else:
                arguments.append(PLACEHOLDER.sub(lambda match: " ".join(values.get(match[1], ())), word))
        for name in self.fields:
            if name in self.options and (field_values := values.get(name)):
                for value in field_values if self.options[name].multiple else [" ".join(field_values)]:
                    arguments += self._build_option(name, value)
        return arguments

    def _build_option(self, name: str, value: str) -> list[str]:
        option = self.options[name]
        if option.is_flag:
            return option.secondary_opts[-1:] if value == "no" else [f"--{name}"]
        if is_script_parameter(name):
            key, equals, text = value.partition("=")
            value = key.strip() + equals + text
        elif "=" in (option.metavar or ""):
            value = "=".join(part.strip() for part in value.split("=", 1))
        try:
            option.type.convert(value, option, None)
        except (click.BadParameter, BadInput) as error:
            raise InvalidFieldValue(name, error.message, getattr(error, "next_step", "")) from error
        words = [f"--{name}={value}"] if value.startswith("-") else [f"--{name}", value]
        # In the console, a domain always includes its subdomains.
        return [*words, "--subtree"] if name == "domain" and "--subtree" in self.flags else words


def abbreviate_name(name: str) -> str:
    """Abbreviates a full resource name, such as `domains/d1/policies/p1` to `d1/p1`. Other names are unchanged."""
    segments = name.split("/")
    is_full_name = segments[0] in ("attention", "commands", "conflicts", "domains", "nodes")
    return "/".join(segments[1::2]) if is_full_name and len(segments) > 1 else name
