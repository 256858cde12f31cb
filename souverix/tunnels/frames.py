"""A stream of a tunnel's frames, and how a tunnel fails."""

from __future__ import annotations

from typing import Protocol

from grpc import StatusCode

from souverix.v1.tunnel_pb2 import TunnelEnd, TunnelFrame

#: Longest reason that is taken from below, in characters. It must fit into a gRPC status.
MAX_REASON_LENGTH = 400

_FAILURES = {code.value[0]: code for code in StatusCode if code is not StatusCode.OK}


class TunnelError(Exception):
    """A tunnel was refused or is broken. The message names the hop."""

    def __init__(self, message: str, code: StatusCode = StatusCode.UNAVAILABLE) -> None:
        super().__init__(message)
        self.code = code

    @classmethod
    def of(cls, end: TunnelEnd) -> TunnelError:
        """Returns the error that a hop below has sent."""
        code = _FAILURES.get(end.status_code, StatusCode.UNKNOWN)
        return cls(end.message[:MAX_REASON_LENGTH], code)


class Stream(Protocol):
    """The connection to the next hop in one direction."""

    async def receive(self) -> TunnelFrame:
        """Returns the next frame. Raises `TunnelError`."""

    async def send(self, frame: TunnelFrame) -> None:
        """Sends a frame, once there is room. Raises `TunnelError`."""
