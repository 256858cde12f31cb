"""Sends messages by syslog (RFC 5424), over TLS (RFC 5425) or TCP (RFC 6587, section 3.4.1).

Syslog has no acknowledgements, and what is written to a socket may never be read. But a receiver that reads the end of
a connection has read all that came before, and then closes its side too (RFC 5425, section 4.4). If it dies earlier,
its system resets the connection. So each batch has its own connection, and has arrived when the receiver closes it in
reply to our end.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import ssl
import sys
import termios
from datetime import UTC, datetime

#: Facility "log audit".
FACILITY = 13

#: Name of the program in all messages.
APPLICATION = "souverix-controller"

#: Largest message that all receivers should process (RFC 5425, section 4.3.1).
MAX_MESSAGE_BYTES = 8192

#: Longest time for a connection, in seconds: a receiver needs milliseconds for a batch.
TIMEOUT_S = 30.0


def frame(severity: int, time_ms: int, host: str, text: str) -> bytes:
    """Returns a message with its length before it. `host` and `text` must be ASCII; the time is since the epoch."""
    time = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    stamp = time.replace("+00:00", "Z")
    message = f"<{FACILITY * 8 + severity}>1 {stamp} {host} {APPLICATION} - audit - {text}"
    return f"{len(message)} {message}".encode("ascii")


async def deliver(address: str, tls: ssl.SSLContext | None, frames: bytes) -> None:
    """Sends a batch, and returns when the receiver has read it.

    Raises `OSError`, also for a timeout, and `ConnectionResetError` if the receiver closes early.
    """
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host.strip("[]"), int(port), ssl=tls)
        # The connection can still be examined after the transport has closed its own descriptor.
        connection = os.dup(writer.get_extra_info("socket").fileno())
        try:
            writer.transport.set_write_buffer_limits(0)
            writer.write(frames)
            await writer.drain()
            was_early = reader.at_eof()
            if tls is None:
                writer.write_eof()
                while await reader.read(1024):
                    pass
            writer.close()
            await writer.wait_closed()
            if was_early or _unacknowledged_bytes(connection):
                raise ConnectionResetError("the receiver closed the connection early")
        finally:
            os.close(connection)
            writer.transport.abort()


def _unacknowledged_bytes(connection: int) -> int:
    """Returns how much of what was sent the other side's system has not confirmed (Linux: tcp(7), SIOCOUTQ)."""
    size = fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4))
    return int.from_bytes(size, sys.byteorder)
