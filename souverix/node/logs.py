"""Structured logging with one event per line.

The format is `time level event key=value …`. Values are quoted if necessary.
"""

import json
import logging
import sys
from collections.abc import MutableMapping
from datetime import UTC, datetime
from typing import Any

from souverix.telemetry.context import log_fields

LOGGER_NAME = "souverix.node"

#: Standard LogRecord attributes. Packages shared with the controller pass their fields as additional attributes.
_STANDARD_ATTRIBUTES = frozenset({*vars(logging.makeLogRecord({})), "fields", "message"})


class EventFormatter(logging.Formatter):
    """Formats a record as one line: time, level, event, fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns the log line for a record."""
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = dict(getattr(record, "fields", {}))
        fields |= {key: value for key, value in vars(record).items() if key not in _STANDARD_ATTRIBUTES}
        fields |= log_fields()
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        parts = [time.replace("+00:00", "Z"), record.levelname.lower(), record.getMessage()]
        parts += [f"{key}={_format_value(value)}" for key, value in fields.items()]
        return " ".join(parts)


class EventLog(logging.LoggerAdapter[logging.Logger]):
    """Logs structured events, optionally tagged with a node or component: `log.info("linked", backlog=3)`."""

    def __init__(self, node: str = "", component: str = "") -> None:
        super().__init__(logging.getLogger(LOGGER_NAME))
        fields = {"node": node, "component": component}
        self._fields = {name: value for name, value in fields.items() if value}

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        """Converts a logging call's keyword arguments to event fields."""
        return msg, {"extra": {"fields": {**self._fields, **kwargs}}}


def set_up_logs(level: str) -> None:
    """Sends log lines at `level` ("info", "warning" or "error") and above to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(EventFormatter())
    logger = logging.getLogger("souverix")
    logger.handlers = [handler]
    logger.propagate = False
    logger.setLevel(level.upper())


def _format_value(value: object) -> str:
    text = str(value)
    is_plain = text and all(char.isprintable() and char not in ' "=' for char in text)
    return text if is_plain else json.dumps(text, ensure_ascii=False)
