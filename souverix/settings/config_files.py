"""Definitions for templated configuration files that nodes need even without templates (docs/use/policies.md)."""

from collections.abc import Collection, Mapping
from typing import Annotated, Final

from souverix.settings.declaration import Rule

MANIFEST_FILE: Final = "souverix.toml"

FILES_KEY: Final = "souverix/files"
"""The configuration field that maps file paths to templates."""

MAX_FILES: Final = 64
"""Maximum files per component. Every inspection reads all of them, and a report may list them all."""

ALL_LABELS: Final = "*"
"""A wildcard label name, used if a template iterates over the labels or computes a label name."""

NODE_LABELS: Final = {"id": "souverix/node.id", "domain": "souverix/node.domain"}
"""The built-in label behind each field of the template variable `node`.

The fields are delivered and checked for drift as labels, so moving a node has the same effect as relabelling it.
"""

Command = Annotated[str, Rule("a string without NUL characters", lambda text: "\0" not in text)]


def select_labels(names: Collection[str], labels: Mapping[str, str] | None) -> dict[str, str]:
    """Returns the labels whose names are in `names`, in which `ALL_LABELS` stands for all user-defined labels."""
    return {
        name: value
        for name, value in (labels or {}).items()
        if name in names or (ALL_LABELS in names and name not in NODE_LABELS.values())
    }
