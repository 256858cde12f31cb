"""A link between two network namespaces that delays and drops IP packets.

`TcpProxy` acknowledges TCP segments itself. Here, both ends see lost SYNs, retransmission timeouts and slow start.

    @isolated
    def test_dialling() -> None:
        with NetworkNamespace() as remote, PacketLink(remote, SATELLITE) as link:
            with remote.entered():
                listener = socket.create_server((link.remote_host, 7000))
            link.cut()    # packets vanish, and neither end is told
            link.heal()
"""

import fcntl
import itertools
import math
import os
import select
import struct
import threading
import time
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from tools.lab.namespaces import NetworkNamespace, run_ip

MTU_BYTES = 1500

#: A packet that would wait longer than this for its turn is dropped, as by a modem whose buffer is full.
QUEUE_S = 1.0

#: From <linux/if_tun.h>.
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000

_TCP, _SYN_FLAG = 6, 0x02

_subnets = itertools.count(1)


class Shape(NamedTuple):
    """The bandwidth of each direction, including IP headers, and the round trip of an idle link."""

    bits_per_s: float = math.inf
    round_trip_s: float = 0.0


UNLIMITED = Shape()
SATELLITE = Shape(bits_per_s=128_000, round_trip_s=0.6)


class Syn(NamedTuple):
    """A TCP connection request from the local end. A retransmission has the same port."""

    #: On the monotonic clock.
    sent_at_s: float
    source_port: int
    was_dropped: bool


@dataclass(slots=True)
class _Direction:
    """The packets that travel from one TUN device to the other."""

    source: int
    target: int
    #: Arrival times and packets, oldest first.
    in_flight: deque[tuple[float, bytes]] = field(default_factory=deque)
    #: When the last queued packet will have left.
    idle_at_s: float = 0.0

    def send(self, packet: bytes, shape: Shape, now_s: float) -> bool:
        """Queues a packet. Returns False if the queue is full."""
        if self.idle_at_s - now_s > QUEUE_S:
            return False
        self.idle_at_s = max(self.idle_at_s, now_s) + 8 * len(packet) / shape.bits_per_s
        self.in_flight.append((self.idle_at_s + shape.round_trip_s / 2, packet))
        return True

    def deliver(self, now_s: float) -> None:
        while self.in_flight and self.in_flight[0][0] <= now_s:
            os.write(self.target, self.in_flight.popleft()[1])

    def drop_all(self) -> None:
        self.in_flight.clear()
        self.idle_at_s = 0.0


class PacketLink:
    """Connects the caller's network namespace to `remote`, within an `isolated` function. Use it as a context manager.

    Each link has its own subnet, so several links may lead to one namespace. A thread forwards the packets.
    """

    def __init__(self, remote: NetworkNamespace, shape: Shape = UNLIMITED) -> None:
        subnet = next(_subnets)
        self.local_host, self.remote_host = f"10.0.{subnet}.1", f"10.0.{subnet}.2"
        #: May be changed at any time.
        self.shape = shape
        #: All SYNs from the local end so far.
        self.syns: list[Syn] = []
        self._remote = remote
        self._device = f"link{subnet}"
        self._is_cut = False
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            local = self._create_device(stack, self.local_host)
            with self._remote.entered():
                remote = self._create_device(stack, self.remote_host)
            self._outbound, self._inbound = _Direction(local, remote), _Direction(remote, local)
            stop = os.eventfd(0)
            stack.callback(os.close, stop)
            thread = threading.Thread(target=self._forward, args=(stop,), name=self._device)
            thread.start()
            stack.callback(thread.join)
            stack.callback(os.eventfd_write, stop, 1)
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def cut(self) -> None:
        """Silently drops all packets until `heal`, including those in flight."""
        with self._lock:
            self._is_cut = True
            self._outbound.drop_all()
            self._inbound.drop_all()

    def heal(self) -> None:
        """Forwards packets again."""
        with self._lock:
            self._is_cut = False

    def _create_device(self, stack: ExitStack, host: str) -> int:
        device = os.open("/dev/net/tun", os.O_RDWR)
        stack.callback(os.close, device)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", self._device.encode(), _IFF_TUN | _IFF_NO_PI))
        run_ip(f"address add {host}/24 dev {self._device}", f"link set {self._device} mtu {MTU_BYTES} up")
        return device

    def _forward(self, stop: int) -> None:
        directions = {direction.source: direction for direction in (self._outbound, self._inbound)}
        wait_s = None
        while stop not in (readable := select.select([stop, *directions], [], [], wait_s)[0]):
            with self._lock:
                now_s = time.monotonic()
                for device in readable:
                    self._accept(directions[device], os.read(device, MTU_BYTES), now_s)
                for direction in directions.values():
                    direction.deliver(now_s)
                wait_s = min((d.in_flight[0][0] - now_s for d in directions.values() if d.in_flight), default=None)

    def _accept(self, direction: _Direction, packet: bytes, now_s: float) -> None:
        is_sent = not self._is_cut and direction.send(packet, self.shape, now_s)
        if direction is self._outbound and (port := _syn_source_port(packet)):
            self.syns.append(Syn(now_s, port, was_dropped=not is_sent))


def _syn_source_port(packet: bytes) -> int | None:
    """Returns the source port of an IPv4 packet that requests a TCP connection, and None for other packets."""
    version, header_words = divmod(packet[0], 16)
    if version != 4 or packet[9] != _TCP:
        return None
    port, flags = struct.unpack_from("!H11xB", packet, 4 * header_words)
    return int(port) if flags == _SYN_FLAG else None
