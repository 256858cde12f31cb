"""Configures logging: one JSON object per line on standard error."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime

from souverix.telemetry.context import log_fields

_STANDARD = frozenset(logging.LogRecord("", 0, "", 0, "", (), None).__dict__) | {
    "message",
    "taskName",
}


class JsonFormatter(logging.Formatter):
    """One line for each record: time, level, logger, message, the current span, and the fields passed as `extra`."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns the line."""
        created = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {
            "time": created.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **log_fields(),
        }
        line |= {k: v for k, v in record.__dict__.items() if k not in _STANDARD}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


#: The logger of gRPC's server, and the exception it logs if a call no longer accepts data.
_GRPC_SERVER = "grpc._cython.cygrpc"
_CALL_IS_OVER = "ExecuteBatchError"


def is_fault(record: logging.LogRecord) -> bool:
    """Returns False for errors of gRPC's server that only say that the client ended the call earlier."""
    raised = record.exc_info[0] if record.exc_info else None
    return raised is None or raised.__name__ != _CALL_IS_OVER


def set_up(level: str) -> None:
    """Sends all logging to standard error as JSON lines."""
    logging.getLogger(_GRPC_SERVER).addFilter(is_fault)
    # It logs the URL of each request, which may contain a secret.
    logging.getLogger("httpx").setLevel(logging.WARNING)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
