"""Records a span and a duration for each call, in the caller's trace."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from controller.telemetry import catalogue
from souverix.telemetry.context import of_metadata
from souverix.telemetry.port import NO_SPAN, Telemetry


class CallTelemetry:
    """Records the calls of one server."""

    def __init__(self, telemetry: Telemetry) -> None:
        self._telemetry = telemetry
        self._duration = telemetry.instrument(catalogue.RPC_DURATION)
        self._refusals = telemetry.instrument(catalogue.RPC_REFUSALS)

    def refused(self, reason: str) -> None:
        """Counts a refused call. There are only some dozens of reasons."""
        self._refusals(1, reason)

    def recorded(
        self, method: str, call: Callable[..., Any], *, spanned: bool = True
    ) -> Callable[..., Any]:
        """Wraps a handler so that its calls are recorded. `spanned` is False for streams, which can last for days.

        Without telemetry the handler stays unwrapped, which saves time on every call.
        """
        if not self._telemetry.is_on:
            return call
        system, name = "grpc", method.lstrip("/")
        attributes = {"rpc.system.name": system, "rpc.method": name}

        async def handler(request: Any, context: Any) -> Any:
            span = NO_SPAN
            if spanned:
                parent = of_metadata(context.invocation_metadata())
                span = self._telemetry.span(
                    name, kind="SERVER", parent=parent, attributes=attributes
                )
            began_s = time.monotonic()
            with span:
                try:
                    return await call(request, context)
                finally:
                    code = _code_of(context)
                    span.set("rpc.response.status_code", code)
                    if code != "OK":
                        span.failed(code)
                    self._duration(time.monotonic() - began_s, system, name, code)

        return handler


def _code_of(context: Any) -> str:
    if context.cancelled():
        return "CANCELLED"
    code = context.code()
    return code.name if code else "OK"
