"""The lab's packet-level link. Durations have only lower bounds, which hold on a machine of any speed."""

import socket
import time

import pytest

from tools.lab.namespaces import NetworkNamespace, isolated
from tools.lab.packet_link import QUEUE_S, PacketLink, Shape
from tools.lab.waiting import DEADLINE_S, wait_until

PORT = 7000


def open_udp_pair(remote: NetworkNamespace, link: PacketLink) -> tuple[socket.socket, socket.socket]:
    sender = socket.socket(type=socket.SOCK_DGRAM)
    sender.connect((link.remote_host, PORT))
    with remote.entered():
        receiver = socket.socket(type=socket.SOCK_DGRAM)
    receiver.bind((link.remote_host, PORT))
    receiver.settimeout(DEADLINE_S)
    return sender, receiver


@isolated
async def divide(dividend: int, divisor: int) -> float:
    return dividend / divisor


def test_isolated_function_returns_its_result_or_fails(capfd: pytest.CaptureFixture[str]) -> None:
    assert divide(6, divisor=3) == 2
    with pytest.raises(ChildProcessError, match="divide failed"):
        divide(6, 0)
    assert "ZeroDivisionError" in capfd.readouterr().err


@isolated
def test_cut_link_drops_syns_silently_until_it_heals() -> None:
    with NetworkNamespace() as remote, PacketLink(remote) as link, socket.socket() as client:
        with remote.entered():
            listener = socket.create_server((link.remote_host, PORT))
        link.cut()
        client.setblocking(False)
        client.connect_ex((link.remote_host, PORT))
        wait_until(lambda: link.syns, "the first SYN is sent")
        link.heal()

        _, (host, port) = listener.accept()

        assert host == link.local_host
        assert {syn.source_port for syn in link.syns} == {port}
        assert (link.syns[0].was_dropped, link.syns[-1].was_dropped) == (True, False)


@isolated
def test_burst_is_delayed_and_overflows_the_queue() -> None:
    packet_s, payload = 0.1, bytes(972)  # 1,000 bytes with headers.
    with NetworkNamespace() as remote, PacketLink(remote, Shape(8000 / packet_s, round_trip_s=0.4)) as link:
        sender, receiver = open_udp_pair(remote, link)
        began_s = time.monotonic()
        for _ in range(400):
            sender.send(payload)

        queued = round(QUEUE_S / packet_s)
        for _ in range(queued):
            assert receiver.recv(1000) == payload
        assert time.monotonic() - began_s >= QUEUE_S + 0.2

        sender.send(b"end")
        assert queued + len(list(iter(lambda: receiver.recv(1000), b"end"))) < 400
