"""Changes settings in the text of a configuration file, and keeps its comments."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit.items import Table


def with_settings(text: str, changes: Mapping[str, Mapping[str, str | None]]) -> str:
    """Returns a valid configuration with other values, which are given by section and name. None removes one."""
    document: Any = tomlkit.parse(text)
    for section, values in changes.items():
        if section not in document:
            document[section] = tomlkit.table()
        table, comments = document[section], []
        # The comments at a table's end are about the next one, so new settings go before them.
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
