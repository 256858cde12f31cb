"""Configures logging: one JSON object per line on standard error."""

import json
import logging
import sys
from datetime import UTC, datetime

from souverix.telemetry.context import log_fields

_STANDARD_FIELDS = frozenset(logging.LogRecord("", 0, "", 0, "", (), None).__dict__) | {"message", "taskName"}


class JsonFormatter(logging.Formatter):
    """Formats records as JSON with the time, level, logger, message, current span and `extra` fields."""

    def format(self, record: logging.LogRecord) -> str:
        """Returns the record as a single line of JSON."""
        created = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {
            "time": created.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **log_fields(),
        }
        line |= {k: v for k, v in record.__dict__.items() if k not in _STANDARD_FIELDS}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


#: The gRPC server's logger, and the exception that it logs when writing to a finished RPC.
_GRPC_SERVER = "grpc._cython.cygrpc"
_RPC_FINISHED_ERROR = "ExecuteBatchError"


def should_log(record: logging.LogRecord) -> bool:
    """Filters out gRPC server errors that only mean that the client ended the RPC early."""
    exception_type = record.exc_info[0] if record.exc_info else None
    return exception_type is None or exception_type.__name__ != _RPC_FINISHED_ERROR


def set_up(level: str) -> None:
    """Sends all logging to standard error as JSON lines."""
    logging.getLogger(_GRPC_SERVER).addFilter(should_log)
    # httpx logs every request URL, which may contain a secret.
    logging.getLogger("httpx").setLevel(logging.WARNING)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
