"""Sends syslog messages (RFC 5424) over TLS (RFC 5425) or TCP (RFC 6587, section 3.4.1).

Syslog has no acknowledgements, so a successful socket write does not prove delivery. Each batch therefore uses its own
connection, and a clean shutdown serves as the acknowledgement: a receiver that reaches EOF has read all preceding data,
and then closes its side (RFC 5425, section 4.4). If the receiver crashes first, its kernel resets the connection.
"""

import asyncio
import fcntl
import os
import ssl
import sys
import termios
from datetime import UTC, datetime

#: The "log audit" syslog facility.
FACILITY = 13

#: The APP-NAME header field.
APPLICATION = "souverix-controller"

#: Largest message that all receivers should process (RFC 5425, section 4.3.1).
MAX_MESSAGE_BYTES = 8192

#: Timeout for delivering one batch, in seconds. Receivers normally need only milliseconds.
TIMEOUT_S = 30.0


def encode_frame(severity: int, time_ms: int, host: str, text: str) -> bytes:
    """Encodes a syslog message with a length prefix.

    Args:
        severity: The syslog severity, from 0 (emergency) to 7 (debug).
        time_ms: The message time, in milliseconds since the epoch.
        host: The HOSTNAME header field, in ASCII.
        text: The message body, in ASCII.
    """
    time = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    timestamp = time.replace("+00:00", "Z")
    message = f"<{FACILITY * 8 + severity}>1 {timestamp} {host} {APPLICATION} - audit - {text}"
    return f"{len(message)} {message}".encode("ascii")


async def deliver(address: str, tls: ssl.SSLContext | None, frames: bytes) -> None:
    """Sends a batch and waits until the receiver has read it.

    Raises:
        OSError: If the connection fails or times out.
        ConnectionResetError: If the receiver closes the connection early.
    """
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host.strip("[]"), int(port), ssl=tls)
        # Duplicate the descriptor so that the socket can be inspected after the transport has closed.
        socket_fd = os.dup(writer.get_extra_info("socket").fileno())
        try:
            writer.transport.set_write_buffer_limits(0)
            writer.write(frames)
            await writer.drain()
            closed_early = reader.at_eof()
            if tls is None:
                writer.write_eof()
                while await reader.read(1024):
                    pass
            writer.close()
            await writer.wait_closed()
            if closed_early or _unacknowledged_bytes(socket_fd):
                raise ConnectionResetError("the receiver closed the connection early")
        finally:
            os.close(socket_fd)
            writer.transport.abort()


def _unacknowledged_bytes(socket_fd: int) -> int:
    """Returns the number of sent bytes that the peer has not acknowledged (see SIOCOUTQ in Linux tcp(7))."""
    size = fcntl.ioctl(socket_fd, termios.TIOCOUTQ, bytes(4))
    return int.from_bytes(size, sys.byteorder)
