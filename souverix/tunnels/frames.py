"""The tunnel stream interface and its error type."""

from typing import Protocol

from grpc import StatusCode

from souverix.v1.tunnel_pb2 import TunnelEnd, TunnelFrame

#: Maximum length in characters of an error message from downstream. It must fit in a gRPC status.
MAX_REASON_LENGTH = 400

_FAILURE_CODES = {code.value[0]: code for code in StatusCode if code is not StatusCode.OK}


class TunnelError(Exception):
    """A tunnel was rejected or has failed. The message identifies the hop."""

    def __init__(self, message: str, code: StatusCode = StatusCode.UNAVAILABLE) -> None:
        super().__init__(message)
        self.code = code

    @classmethod
    def from_proto(cls, end: TunnelEnd) -> TunnelError:
        """Converts an error received from a downstream hop."""
        code = _FAILURE_CODES.get(end.status_code, StatusCode.UNKNOWN)
        return cls(end.message[:MAX_REASON_LENGTH], code)


class TunnelStream(Protocol):
    """A connection to an adjacent hop."""

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `TunnelError`."""

    async def send(self, frame: TunnelFrame) -> None:
        """Sends a frame, waiting for buffer space if necessary. Raises `TunnelError`."""
