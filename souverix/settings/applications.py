"""Updater names and settings shared by desired states and release manifests (docs/use/applications.md)."""

import re
from typing import Annotated, Final

from souverix.settings.declaration import COERCE_TO_STRING, Rule, max_entries

DEFAULT_COMPONENT: Final = "app"
"""The component name for a version that the agent configuration specifies without a name."""

UPDATERS: Final = ("files", "systemd", "compose", "helm")
"""The updaters that can install a new component. Their releases are archives that contain a manifest."""

REMOVED: Final = "removed"
"""A special updater value: the component is uninstalled, but its data may remain."""

PURGED: Final = "purged"
"""A special updater value: the component is uninstalled and its data is deleted."""

REMOVALS: Final = (REMOVED, PURGED)

MAX_APPLICATIONS: Final = 16
"""Maximum applications per node, including removed ones with retained data. Every report includes all of them."""

_Variable = Annotated[
    str,
    Rule(
        "an environment variable name that does not start with SOUVERIX_",
        re.compile(r"(?!SOUVERIX_)[A-Za-z_][A-Za-z0-9_]*").fullmatch,
    ),
]

_Value = Annotated[str, COERCE_TO_STRING, Rule("a string without NUL characters", lambda value: "\0" not in value)]

#: Environment variables for an updater.
Environment = Annotated[dict[_Variable, _Value], max_entries(64)]


def is_updater_satisfied(declared_updater: str, actual_updater: str) -> bool:
    """Returns whether a component's actual updater satisfies the declared one. An empty `declared_updater`
    matches anything.
    """
    return declared_updater in ("", actual_updater) or (declared_updater, actual_updater) == (REMOVED, PURGED)
