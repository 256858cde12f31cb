"""A controller that acknowledges every tenth policy without storing it."""

from unittest.mock import patch

from controller.main import main
from controller.replica.writes import ForwardedWriteResult, LocalWriteResult, WriteCall, Writer

_execute = Writer.execute


async def _execute_or_drop(writer: Writer, call: WriteCall) -> LocalWriteResult | ForwardedWriteResult:
    if call.method.endswith("/CreatePolicy") and call.request_id.endswith("0"):
        return ForwardedWriteResult(b"")
    return await _execute(writer, call)


if __name__ == "__main__":
    with patch.object(Writer, "execute", _execute_or_drop):
        main()
