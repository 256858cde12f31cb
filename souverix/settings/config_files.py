"""What a node must know of configuration files even if it has none (docs/use/policies.md)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Final

from souverix.settings.declaration import Rule

MANIFEST_FILE: Final = "souverix.toml"

FILES_KEY: Final = "souverix/files"
"""The field of a configuration that holds templates, by the paths of their files."""

MAX_FILES: Final = 64
"""Most files of a component. Each inspection reads them, and a report can name all."""

ALL_LABELS: Final = "*"
"""Among the names of labels: a template loops over the labels, or computes a name."""

Command = Annotated[str, Rule("text without NUL", lambda text: "\0" not in text)]


def labels_among(names: Collection[str], labels: Mapping[str, str] | None) -> dict[str, str]:
    """Returns the labels that have these names."""
    return {k: value for k, value in (labels or {}).items() if k in names or ALL_LABELS in names}
