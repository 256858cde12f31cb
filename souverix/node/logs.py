"""Log lines: one event per line, readable by people and by programs.

The format is `time level event key=value …`. Values are quoted if necessary.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import MutableMapping
from datetime import UTC, datetime
from typing import Any

from souverix.telemetry.context import log_fields

LOGGER_NAME = "souverix.node"

#: The attributes of every record. Packages that agent and controller share give their fields as further ones.
_NO_FIELDS = frozenset({*vars(logging.makeLogRecord({})), "fields", "message"})


class EventLines(logging.Formatter):
    """Formats a record as one line: time, level, event, fields."""

    def format(self, record: logging.LogRecord) -> str:
        """The line for one record."""
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = dict(getattr(record, "fields", {}))
        fields |= {key: value for key, value in vars(record).items() if key not in _NO_FIELDS}
        fields |= log_fields()
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        parts = [time.replace("+00:00", "Z"), record.levelname.lower(), record.getMessage()]
        parts += [f"{key}={_value(value)}" for key, value in fields.items()]
        return " ".join(parts)


class EventLog(logging.LoggerAdapter[logging.Logger]):
    """Logs events of one node or component, or else of the process: `log.info("linked", backlog=3)`."""

    def __init__(self, node: str = "", component: str = "") -> None:
        super().__init__(logging.getLogger(LOGGER_NAME))
        fields = {"node": node, "component": component}
        self._fields = {name: value for name, value in fields.items() if value}

    def process(
        self, msg: Any, kwargs: MutableMapping[str, Any]
    ) -> tuple[Any, MutableMapping[str, Any]]:
        """Takes the arguments of a call as the fields of its event."""
        return msg, {"extra": {"fields": {**self._fields, **kwargs}}}


def set_up_logs(level: str) -> None:
    """Send log lines of `level` and above ("info", "warning", "error") to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(EventLines())
    logger = logging.getLogger("souverix")
    logger.handlers = [handler]
    logger.propagate = False
    logger.setLevel(level.upper())


def _value(value: object) -> str:
    text = str(value)
    plain = text and all(letter.isprintable() and letter not in ' "=' for letter in text)
    return text if plain else json.dumps(text, ensure_ascii=False)
