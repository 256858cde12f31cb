"""A script's declaration, `NAME.toml`, and the validation of parameter values against it."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final

from souverix.formatting import quote_truncated
from souverix.inputs.toml import parse_toml
from souverix.scripts import MAX_CHOICES, MAX_PARAMETERS, MAX_TIMEOUT_S, MAX_VALUE_BYTES, PARAMETER_NAME
from souverix.settings.declaration import COERCE_TO_STRING, Rule, above_zero, from_table, max_entries

MAX_DECLARATION_BYTES: Final = 8 * 1024
"""Size limit for a declaration file. The node reports all of its declarations."""

_Description = Annotated[
    str,
    Rule(
        "one line of 1 to 256 characters, without control or invisible characters or special spaces",
        lambda text: 0 < len(text) <= 256 and text.isprintable(),
    ),
]

_ParameterName = Annotated[
    str, Rule("1 to 63 lower-case letters, digits or '_', starting with a letter", PARAMETER_NAME.fullmatch)
]

_Choice = Annotated[
    str,
    COERCE_TO_STRING,
    Rule("1 to 128 printable characters", lambda text: 0 < len(text) <= 128 and text.isprintable()),
]

# A shell would read a leading zero as octal, and 18 digits always fit into its 64-bit arithmetic.
_is_integer = re.compile(r"0|-?[1-9][0-9]{0,17}").fullmatch


class ParameterType(StrEnum):
    """The type of a parameter, as in `souverix.v1.ScriptParameterType`."""

    STRING = "string"
    INTEGER = "integer"
    BOOLEAN = "boolean"
    CHOICE = "choice"


@dataclass(frozen=True, slots=True, kw_only=True)
class Parameter:
    """One parameter of a script."""

    type: ParameterType = ParameterType.STRING
    description: _Description = ""
    #: If None, the parameter is required.
    default: Annotated[str, COERCE_TO_STRING] | None = None
    choices: Annotated[tuple[_Choice, ...], max_entries(MAX_CHOICES)] = ()

    def check(self, value: str, subject: str) -> None:
        """Raises ValueError, with a message about `subject`, unless `value` is valid for this parameter."""
        match self.type:
            case ParameterType.STRING:
                is_valid = "\0" not in value and len(value.encode()) <= MAX_VALUE_BYTES
                expected = f"at most {MAX_VALUE_BYTES} bytes without NUL characters"
            case ParameterType.INTEGER:
                is_valid, expected = bool(_is_integer(value)), "an integer of at most 18 digits without leading zeros"
            case ParameterType.BOOLEAN:
                is_valid, expected = value in ("true", "false"), "true or false"
            case ParameterType.CHOICE:
                is_valid, expected = value in self.choices, f"one of {', '.join(self.choices)}"
        if not is_valid:
            raise ValueError(f"{subject} is {quote_truncated(value)}, but must be {expected}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """The contents of a script's `NAME.toml`."""

    description: _Description
    timeout_s: Annotated[float, above_zero(MAX_TIMEOUT_S)] = 300.0
    #: The author's promise that the script does not change the node. Nothing enforces it.
    read_only: bool = False
    parameters: Annotated[dict[_ParameterName, Parameter], max_entries(MAX_PARAMETERS)] = field(default_factory=dict)

    def build_variables(self, values: Mapping[str, str]) -> dict[str, str]:
        """Returns the environment variables for parameter values and defaults. Raises ValueError for invalid values."""
        if undeclared_names := sorted(values.keys() - self.parameters.keys()):
            declared_names = ", ".join(self.parameters) or "none"
            raise ValueError(f"unknown parameter {quote_truncated(undeclared_names[0])} (declared: {declared_names})")
        variables = {}
        for name, parameter in self.parameters.items():
            value = values.get(name, parameter.default)
            if value is None:
                raise ValueError(f"parameter {name} is required")
            parameter.check(value, f"parameter {name}")
            variables[f"SOUVERIX_PARAM_{name.upper()}"] = value
        return variables


def parse_declaration(content: bytes) -> Declaration:
    """Parses the content of a declaration file. Raises ValueError."""
    if len(content) > MAX_DECLARATION_BYTES:
        raise ValueError(f"the file is larger than {MAX_DECLARATION_BYTES} bytes")
    declaration = from_table(Declaration, parse_toml(content))
    for name, parameter in declaration.parameters.items():
        if bool(parameter.choices) != (parameter.type is ParameterType.CHOICE):
            raise ValueError(f'parameters.{name} must set both type = "choice" and choices, or neither')
        if parameter.default is not None:
            parameter.check(parameter.default, f"parameters.{name}.default")
    return declaration
