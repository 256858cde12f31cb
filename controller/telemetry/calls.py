"""Records a duration metric for every RPC, and a span in the caller's trace."""

import time
from collections.abc import Callable
from typing import Any

from controller.telemetry import catalogue
from souverix.telemetry.context import extract_trace_context
from souverix.telemetry.port import NO_SPAN, Telemetry


class CallTelemetry:
    """Instruments the RPCs of one server."""

    def __init__(self, telemetry: Telemetry) -> None:
        self._telemetry = telemetry
        self._duration = telemetry.instrument(catalogue.RPC_DURATION)
        self._rejections = telemetry.instrument(catalogue.RPC_REJECTIONS)

    def record_rejection(self, reason: str) -> None:
        """Counts a rejected RPC. There are only a few dozen reasons, so cardinality is low."""
        self._rejections(1, reason)

    def instrument(self, method: str, inner_handler: Callable[..., Any], *, spanned: bool = True) -> Callable[..., Any]:
        """Wraps a handler to record its RPCs. Pass `spanned=False` for streams that can last for days.

        If telemetry is disabled, the handler is returned unchanged to avoid any overhead.
        """
        if not self._telemetry.is_on:
            return inner_handler
        system, name = "grpc", method.lstrip("/")
        attributes = {"rpc.system.name": system, "rpc.method": name}

        async def handler(request: Any, context: Any) -> Any:
            span = NO_SPAN
            if spanned:
                parent = extract_trace_context(context.invocation_metadata())
                span = self._telemetry.span(name, kind="SERVER", parent=parent, attributes=attributes)
            start_s = time.monotonic()
            with span:
                try:
                    return await inner_handler(request, context)
                finally:
                    code = _get_status_code_name(context)
                    span.set("rpc.response.status_code", code)
                    if code != "OK":
                        span.set_error(code)
                    self._duration(time.monotonic() - start_s, system, name, code)

        return handler


def _get_status_code_name(context: Any) -> str:
    if context.cancelled():
        return "CANCELLED"
    code = context.code()
    return code.name if code else "OK"
