"""Writes audit entries when a tunnel opens and closes."""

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

CALLER_DISCONNECTED = "the caller disconnected"


@asynccontextmanager
async def audit_tunnel(
    replica: Replica, request: TunnelRequest, caller: Caller, hop: Hop, is_stopping: Callable[[], bool]
) -> AsyncIterator[None]:
    """Writes an audit entry before the block runs, and another with the duration and outcome when it exits.

    Args:
        replica: The replica that writes the entries.
        request: The tunnel request.
        caller: The caller who opened the tunnel.
        hop: The local tunnel hop, which counts the transferred bytes.
        is_stopping: Returns whether the controller is shutting down, to distinguish a shutdown from a disconnect.

    Raises:
        TunnelError: If an audit entry cannot be written.
    """
    rpc_request: Any = ForwardPortRequest()
    details = {"port": request.port}
    if request.HasField("logs"):
        rpc_request, details = ReadLogsRequest(), {"log": request.logs.component}
    details["tunnel"] = secrets.token_hex(4)

    async def write(reason: str, message: str) -> None:
        target = {"resource": f"nodes/{request.node}", "domain": request.domain}
        try:
            await audit_call(replica, caller, rpc_request, reason=reason, message=message, details=details, **target)
        except (JournalError, LogError, FederationError) as error:
            _log.error(
                "failed to audit a tunnel",
                extra={"node": request.node, "principal": caller.principal, "entry": message, "error": str(error)},
            )
            raise TunnelError(f"{replica.config.controller.id} cannot audit the tunnel: {error}") from error

    start_s, outcome = time.monotonic(), "internal error"
    try:
        await write("TUNNEL_OPENED", request.port or request.logs.component or "agent log")
        yield
        outcome = "complete"
    except (TunnelError, AccessDenied) as error:
        outcome = str(error)
        raise
    except asyncio.CancelledError:
        disconnect_reason = f"{caller.via[-1]} closed the tunnel or disconnected" if caller.via else CALLER_DISCONNECTED
        outcome = f"{replica.config.controller.id} is shutting down" if is_stopping() else disconnect_reason
        raise
    finally:
        details["duration_s"] = f"{time.monotonic() - start_s:.3f}"
        details["to_node_bytes"] = str(hop.to_node_bytes)
        details["from_node_bytes"] = str(hop.from_node_bytes)
        sizes = f"{hop.to_node_bytes} bytes sent to the node, {hop.from_node_bytes} received"
        await run_uninterrupted(write("TUNNEL_CLOSED", f"closed after {details['duration_s']} s, {sizes}: {outcome}"))
