"""What declarations and manifests can say about an updater (docs/use/applications.md)."""

from __future__ import annotations

import re
from typing import Annotated, Final

from souverix.settings.declaration import AS_WRITTEN, Rule, max_entries

DEFAULT_COMPONENT: Final = "app"
"""Name of the component whose version an agent's settings give without naming it."""

UPDATERS: Final = ("files", "systemd", "compose", "helm")
"""The updaters that can add a component. Their releases are archives, and so have a manifest."""

REMOVED: Final = "removed"
"""In place of an updater: the component is not installed. Its data may be there."""

PURGED: Final = "purged"
"""In place of an updater: neither the component nor its data is there."""

REMOVALS: Final = (REMOVED, PURGED)

MAX_APPLICATIONS: Final = 16
"""Most applications of a node, also removed ones whose data it keeps. Each is inspected, and is in every report."""

_Variable = Annotated[
    str,
    Rule(
        "the name of an environment variable that does not begin with SOUVERIX_",
        re.compile(r"(?!SOUVERIX_)[A-Za-z_][A-Za-z0-9_]*").fullmatch,
    ),
]

_Value = Annotated[str, AS_WRITTEN, Rule("text without NUL", lambda value: "\0" not in value)]

#: The variables for an updater.
Environment = Annotated[dict[_Variable, _Value], max_entries(64)]


def is_as_declared(declared: str, actual: str) -> bool:
    """Whether a component is added or removed as declared. Empty: nothing is declared, or nothing is known."""
    return declared in ("", actual) or (declared, actual) == (REMOVED, PURGED)
