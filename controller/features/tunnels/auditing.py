"""The two audit entries of a tunnel."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied, JournalError
from controller.eventlog.errors import LogError
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_call
from controller.scheduling.tasks import run_uninterrupted
from federation.errors import FederationError
from souverix.tunnels.frames import TunnelError
from souverix.tunnels.hop import Hop
from souverix.v1.tunnel_pb2 import ForwardPortRequest, ReadLogsRequest, TunnelRequest

_log = logging.getLogger(__name__)

CALLER_LEFT = "the caller has left"


@asynccontextmanager
async def audited(
    replica: Replica,
    request: TunnelRequest,
    caller: Caller,
    hop: Hop,
    is_stopping: Callable[[], bool],
) -> AsyncIterator[None]:
    """Audits the begin and the end of the block. Raises `TunnelError` if the begin cannot be audited."""
    call: Any = ForwardPortRequest()
    details = {"port": request.port}
    if request.HasField("logs"):
        call, details = ReadLogsRequest(), {"log": request.logs.component}
    details["tunnel"] = secrets.token_hex(4)

    async def write(reason: str, message: str) -> None:
        where = {"resource": f"nodes/{request.node}", "domain": request.domain}
        try:
            await audit_call(
                replica,
                caller,
                call,
                reason=reason,
                message=message,
                details=details,
                **where,
            )
        except (JournalError, LogError, FederationError) as error:
            _log.error(
                "failed to audit a tunnel",
                extra={
                    "node": request.node,
                    "principal": caller.principal,
                    "entry": message,
                    "error": str(error),
                },
            )
            raise TunnelError(
                f"{replica.config.controller.id} cannot audit the tunnel: {error}"
            ) from error

    began_s, end = time.monotonic(), "an internal error"
    try:
        await write("TUNNEL_BEGAN", request.port or request.logs.component or "own log")
        yield
        end = "complete"
    except (TunnelError, AccessDenied) as error:
        end = str(error)
        raise
    except asyncio.CancelledError:
        left = f"{caller.via[-1]} has closed it, or is lost" if caller.via else CALLER_LEFT
        end = f"{replica.config.controller.id} stops" if is_stopping() else left
        raise
    finally:
        details["duration_s"] = f"{time.monotonic() - began_s:.3f}"
        details["to_node_bytes"] = str(hop.to_node_bytes)
        details["from_node_bytes"] = str(hop.from_node_bytes)
        sizes = f"{hop.to_node_bytes} bytes to the node, {hop.from_node_bytes} from it"
        await run_uninterrupted(
            write("TUNNEL_ENDED", f"after {details['duration_s']} s, {sizes}: {end}")
        )
