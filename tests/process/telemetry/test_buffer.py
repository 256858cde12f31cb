"""Spans and metrics are buffered on disk, up to a limit, while the receiver is unreachable."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from souverix.telemetry import buffer
from souverix.telemetry.buffer import BLOCK_BYTES, Buffer, ReceiverUnavailable, RequestRejected
from souverix.telemetry.port import Metric
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start
from tests.process.otlp_receiver import OtlpReceiver
from tests.support.processes.starter import free_port
from tools.lab.waiting import wait_until

WAIT_S = 30.0


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "INITIAL_PAUSE_S", 0.01)
    monkeypatch.setattr(buffer, "MAX_PAUSE_S", 0.05)


class Receiver:
    def __init__(self) -> None:
        self.is_up = False
        self.taken: list[bytes] = []

    def send(self, request: bytes) -> None:
        if not self.is_up:
            raise ReceiverUnavailable("down")
        if request == b"rejected":
            raise RequestRejected("no")
        self.taken.append(request)

    def drain(self, waiting: Buffer) -> list[bytes]:
        self.is_up = True
        waiting.put(b"last")
        wait_until(lambda: b"last" in self.taken, "the last request")
        waiting.close(WAIT_S)
        return self.taken[:-1]


def test_newest_requests_survive_a_restart_in_order(tmp_path: Path) -> None:
    receiver = Receiver()
    first = Buffer("spans", Receiver().send, tmp_path, 3 * BLOCK_BYTES)
    for number in range(12):
        first.put(b"%d" % number)
        assert len(list(tmp_path.iterdir())) <= 3
    first.close(WAIT_S)
    second = Buffer("spans", receiver.send, tmp_path, 4 * BLOCK_BYTES)
    assert receiver.drain(second) == [b"9", b"10", b"11"]
    assert not list(tmp_path.iterdir())


def test_rejected_or_corrupt_request_does_not_block_others(tmp_path: Path) -> None:
    (tmp_path / "000000000007").write_bytes(b"torn")
    receiver = Receiver()
    waiting = Buffer("spans", receiver.send, tmp_path, 10 * BLOCK_BYTES)
    waiting.put(b"rejected")
    waiting.put(b"good")
    assert receiver.drain(waiting) == [b"good"]


def test_corrupt_file_does_not_clear_the_outage_state(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", buffer.__name__)
    waiting = Buffer("spans", Receiver().send, tmp_path, 10 * BLOCK_BYTES)
    waiting.put(b"first")
    wait_until(lambda: "receiver unavailable" in caplog.text, "the outage")
    (path,) = tmp_path.iterdir()
    path.write_bytes(b"torn")
    wait_until(lambda: not path.exists(), "the file is dropped")
    waiting.close(WAIT_S)
    assert "available again" not in caplog.text


def test_failed_disk_writes_fall_back_to_a_limited_memory_buffer(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    receiver = Receiver()
    waiting = Buffer("spans", receiver.send, tmp_path / "file" / "spans", 1 << 30)
    requests = [random.randbytes(buffer.MAX_MEMORY_BYTES * 2 // 5) for _ in range(4)]
    for request in requests:
        waiting.put(request)
    assert receiver.drain(waiting)[-2:] == requests[-2:]
    assert requests[1] not in receiver.taken


def record(settings: TelemetrySettings, directory: Path) -> None:
    """Records telemetry as an earlier process would, whose exit also ends an export attempt that is in progress."""
    earlier_threads = set(threading.enumerate())
    telemetry = start(settings, "x", {}, directory)
    telemetry.instrument(Metric("calls", "counter", "{call}", "Calls"))(1)
    telemetry.span("during the outage").end()
    telemetry.stop()
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name.startswith("telemetry-"):
            thread.join(WAIT_S)


def test_telemetry_buffered_by_a_previous_process_is_delivered(tmp_path: Path) -> None:
    port = free_port()
    settings = TelemetrySettings(endpoint=f"http://127.0.0.1:{port}")
    record(settings, tmp_path)
    with OtlpReceiver(port) as receiver:
        telemetry = start(settings, "x", {}, tmp_path)
        wait_until(lambda: receiver.spans() and receiver.metrics("x"), "spans and metrics")
        telemetry.stop()
        assert [span.name for span in receiver.spans()] == ["during the outage"]


@contextmanager
def http_receiver(port: int, statuses: list[int]) -> Iterator[list[tuple[int, str, bytes]]]:
    """Answers requests for traces with the statuses, and then with 200. Yields status, key and body of each."""
    seen: list[tuple[int, str, bytes]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body, status = self.rfile.read(int(self.headers["Content-Length"])), 200
            if self.path == "/v1/traces":
                status = statuses.pop(0) if statuses else 200
                seen.append((status, self.headers["key"], body))
            self.send_response(status)
            self.end_headers()

    with HTTPServer(("127.0.0.1", port), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield seen
        finally:
            server.shutdown()
            thread.join()


def test_http_request_is_retried_when_busy_but_not_when_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "key=value")
    port = free_port()
    settings = TelemetrySettings(endpoint=f"http://127.0.0.1:{port}", protocol="http/protobuf")
    record(settings, tmp_path)
    record(settings, tmp_path)
    with http_receiver(port, [503, 400]) as seen:
        telemetry = start(settings, "x", {}, tmp_path)
        wait_until(lambda: not list(tmp_path.glob("telemetry/*/*")), "an empty buffer")
        telemetry.stop()
    statuses, keys, (first, again, second) = zip(*seen, strict=True)
    assert (statuses, set(keys)) == ((503, 400, 200), {"value"})
    assert first == again != second
    assert b"during the outage" in second
