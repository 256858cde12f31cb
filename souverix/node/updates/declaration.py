"""The components in the agent's settings file (docs/how-to/manage-components.md)."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from souverix.settings.declaration import AS_WRITTEN, Rule, above_zero, from_table, max_entries
from souverix.settings.toml_file import read_toml

#: The updaters that come with the agent.
SHIPPED = Path(__file__).resolve().parent.parent / "updaters"

#: Directory in the agent's state directory. It has one directory for each component.
COMPONENTS_DIRECTORY = "components"

#: Directory of a component, with the content of its versions. The agent fetches it.
PAYLOADS_DIRECTORY = "payloads"

ComponentName = Annotated[
    str,
    Rule(
        "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit",
        re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}").fullmatch,
    ),
]

_Variable = Annotated[
    str,
    Rule(
        "the name of an environment variable that does not begin with SOUVERIX_",
        re.compile(r"(?!SOUVERIX_)[A-Za-z_][A-Za-z0-9_]*").fullmatch,
    ),
]

_Value = Annotated[str, AS_WRITTEN, Rule("text without NUL", lambda value: "\0" not in value)]

_Seconds = Annotated[float, above_zero(86_400)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentSettings:
    """One component of the node."""

    #: The updater: one of those that come with the agent, or the path of another one. Required.
    updater: Annotated[str, Rule("the name or the path of an updater", bool)]
    #: Environment variables for the updater.
    environment: Annotated[dict[_Variable, _Value], max_entries(64)] = field(default_factory=dict)
    #: Time between two inspections.
    inspect_interval_s: _Seconds = 30.0
    #: How long one verb may take. Then the updater is killed, and the verb has failed.
    verb_timeout_s: _Seconds = 1_800.0
    #: How long a component may take to come up after an update.
    start_timeout_s: _Seconds = 300.0
    #: How long it must stay healthy before the update has succeeded.
    healthy_s: _Seconds = 10.0
    #: A program that is asked before the component is changed or restarted. Exit code 75: not now. Empty: none.
    before_change: Annotated[str, Rule("an absolute path", lambda path: path[:1] in ("", "/"))] = ""

    @property
    def program(self) -> Path:
        """The path of the updater."""
        return Path(self.updater) if "/" in self.updater else SHIPPED / self.updater


#: By name.
Components = Annotated[dict[ComponentName, ComponentSettings], max_entries(16)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Declared:
    components: Components = field(default_factory=dict)


def components_in(settings_file: Path) -> dict[str, ComponentSettings]:
    """The components that a settings file declares. Raises ValueError."""
    table = read_toml(settings_file).get("components", {})
    try:
        return from_table(_Declared, {"components": table}).components
    except ValueError as error:
        raise ValueError(f"{settings_file}: {error}") from error
