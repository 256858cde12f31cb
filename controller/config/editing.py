"""Changes settings in the text of a configuration file, and keeps its comments."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tomlkit


def with_settings(text: str, changes: Mapping[str, Mapping[str, str | None]]) -> str:
    """Returns a valid configuration with other values, which are given by section and name. None removes one."""
    document: Any = tomlkit.parse(text)
    for section, values in changes.items():
        if section not in document:
            document[section] = tomlkit.table()
        for name, value in values.items():
            if value is not None:
                document[section][name] = value
            elif name in document[section]:
                del document[section][name]
    return tomlkit.dumps(document)
