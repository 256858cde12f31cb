"""Edits settings in a configuration file while preserving its comments."""

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit.items import Table


def with_settings(text: str, changes: Mapping[str, Mapping[str, str | None]]) -> str:
    """Returns the TOML document `text` with `changes` applied.

    `changes` maps section names to settings and their new values. A value of None removes the setting.
    """
    document: Any = tomlkit.parse(text)
    for section, values in changes.items():
        if section not in document:
            document[section] = tomlkit.table()
        table, comments = document[section], []
        # Trailing comments describe the next table, so insert new settings before them.
        body = table.value.body if isinstance(table, Table) else []
        while body and body[-1][0] is None:
            comments.append(body.pop())
        for name, value in values.items():
            if value is not None:
                table[name] = value
            elif name in table:
                del table[name]
        body.extend(reversed(comments))
    return tomlkit.dumps(document)
