"""A batch counts as delivered only if the receiver has read all of it, on each event loop and with and without TLS."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any

import pytest
import uvloop

from controller.features.alerts.syslog import deliver, encode_frame
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.receivers import SyslogReceiver

MESSAGES = b"".join(encode_frame(6, n, "c1", f'{{"n": {n}}}') for n in range(20_000))

Run = Callable[[Any], Any]


@pytest.fixture(params=["tcp", "tls"])
def contexts(
    request: pytest.FixtureRequest, certificate_tree: CertificateTree
) -> tuple[ssl.SSLContext | None, ssl.SSLContext | None]:
    """The TLS settings of the receiver and of the sender."""
    if request.param == "tcp":
        return None, None
    files = certificate_tree.leaf("global", Kind.CONTROLLER, "siem")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.certificate, files.key)
    return server, ssl.create_default_context(cafile=str(files.roots))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_batch_is_delivered_when_it_was_read(run: Run, contexts: Any) -> None:
    server, client = contexts
    with SyslogReceiver(server) as siem:
        run(deliver(siem.address, client, MESSAGES))
        assert len(siem.messages) == 20_000


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("size", [50, len(MESSAGES)])
def test_a_batch_is_not_delivered_if_the_receiver_dies(run: Run, size: int, contexts: Any) -> None:
    server, client = contexts
    with SyslogReceiver(server) as siem:
        siem.deaths = 1
        with pytest.raises(OSError):  # noqa: PT011 which one depends on how far the batch was sent
            run(deliver(siem.address, client, MESSAGES[:size]))
        assert siem.deaths == 0


async def test_batch_is_unconfirmed_until_the_receiver_closes_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.alerts.syslog.TIMEOUT_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        host, port = silent.getsockname()
        with pytest.raises(TimeoutError):
            await deliver(f"{host}:{port}", None, encode_frame(6, 0, "c1", "{}"))
