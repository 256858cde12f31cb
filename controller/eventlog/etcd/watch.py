"""A watch on one etcd member.

A watch is never resumed, because revisions do not survive a snapshot restore: etcd accepts a watch at a revision that
it has not reached again, and stays silent. After an interruption, callers read the keys again and start a new watch.

Silence does not prove that nothing has changed, or that the member is alive. Progress requests do not help, because
current versions of etcd and its gRPC proxy leave some of them unanswered. Callers check a quiet watch with a read.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence

from grpc import aio

from controller.eventlog.etcd.connection import ATTEMPT_TIMEOUT_S, CALL_TIMEOUT_S, EtcdConnection
from controller.eventlog.etcd.errors import Compacted, EtcdUnavailable, translate_error
from souverix.etcdrpc import etcdrpc_pb2 as pb

IDLE_INTERVAL_S = 3.0
"""Idle time after which a watch yields an empty batch."""


async def watch(
    connection: EtcdConnection, key: bytes, range_end: bytes, start_revision: int, *, reports_idle: bool = True
) -> AsyncGenerator[Sequence[pb.Event]]:
    """Implements `Etcd.watch`. Raises `Compacted` and `EtcdUnavailable`.

    Args:
        connection: Provides the member on which the watch is opened.
        key: The key to watch, or the start of the range.
        range_end: The exclusive end of the range, or empty to watch a single key.
        start_revision: The first revision to report.
        reports_idle: Whether to yield an empty batch after `IDLE_INTERVAL_S` without a change.
    """
    request = pb.WatchCreateRequest(key=key, range_end=range_end, start_revision=start_revision, fragment=True)
    member = await connection.get_member(time.monotonic() + CALL_TIMEOUT_S)
    call = member.watch.Watch(metadata=connection.metadata)
    try:
        await asyncio.wait_for(call.write(pb.WatchRequest(create_request=request)), ATTEMPT_TIMEOUT_S)
        while True:
            # Cancelling a read cancels the whole call, so the timeout must leave the read running.
            read_task = asyncio.ensure_future(call.read())
            try:
                while not (await asyncio.wait({read_task}, timeout=IDLE_INTERVAL_S if reports_idle else None))[0]:
                    yield ()
            finally:
                read_task.cancel()
            if read_task.cancelled() or (reply := read_task.result()) is aio.EOF:
                raise EtcdUnavailable(f"{member.address}: the watch stream was closed")
            if reply.compact_revision:
                raise Compacted(reply.compact_revision)
            if reply.canceled:
                # The caller's next read renews an expired token, or reports a missing permission.
                raise EtcdUnavailable(f"{member.address}: {reply.cancel_reason}")
            if reply.events:
                yield reply.events
    except (TimeoutError, asyncio.InvalidStateError) as error:
        raise EtcdUnavailable(f"{member.address} did not accept the watch") from error
    except aio.AioRpcError as error:
        raise EtcdUnavailable(f"{member.address}: {translate_error(error)}") from error
    finally:
        call.cancel()
