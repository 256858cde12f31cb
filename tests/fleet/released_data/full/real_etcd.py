"""Connects an in-process fleet to real etcd processes.

Recorded certificates have expired by the real clock, so a recorded federation can run only on the virtual clock, with
gRPC in memory. Its calls to etcd are real. Each one blocks the event loop, so that it takes no virtual time.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc import insecure_channel, secure_channel, ssl_channel_credentials

from controller.eventlog.embedded_etcd import EmbeddedEtcd
from tests.conftest import find_program
from tests.support.confinement import use_memory_grpc
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter, free_port

#: The data directory of the external etcd, relative to the federation's directory.
EXTERNAL_ETCD = "external-etcd"

#: The series that wrote the recorded data directories. etcd cannot open those of a newer series, or skip a series.
_ETCD_SERIES = "3.7"

#: Real time for etcd to start and answer a call.
_CALL_TIMEOUT_S = 60
_POLL_INTERVAL_S = 0.01
_QUICK_RECONNECT = [(f"grpc.{bound}_reconnect_backoff_ms", 100) for bound in ("initial", "max")]


@contextmanager
def real_etcd(directory: Path, log_directory: Path, patch: pytest.MonkeyPatch) -> Iterator[EtcdProcess]:
    """Runs the federation's external etcd, and lets controllers run managed ones. All other gRPC is in memory.

    Enter this context before the virtual clock starts.
    """
    patch.setenv("SOUVERIX_TEST_ETCD", _ETCD_SERIES)
    use_memory_grpc(patch)
    bridge = SimpleNamespace(
        aio=_build_channel_functions(_AsyncChannel),
        ChannelConnectivity=grpc.ChannelConnectivity,
        ssl_channel_credentials=ssl_channel_credentials,
        **vars(_build_channel_functions(_KeepAliveChannel)),
    )
    for module in ("connection", "access"):
        patch.setattr(f"controller.eventlog.etcd.{module}.grpc", bridge)
    patch.setattr("controller.eventlog.etcd.lease.ThreadPoolExecutor", _BlockingExecutor)
    # A member's recorded peer port may be in use. Nothing dials it, because the cluster has no other member.
    patch.setattr("controller.replica.configured_log.member_bind_address", lambda _: f"127.0.0.1:{free_port()}")
    close = EmbeddedEtcd.close
    patch.setattr(EmbeddedEtcd, "close", lambda etcd: run_at_real_speed(close(etcd)))
    patch.setenv("PATH", str(find_program("etcd").parent), prepend=":")

    starter = ProcessStarter(log_directory)
    try:
        etcd = EtcdProcess(starter, find_program("etcd"), directory / EXTERNAL_ETCD)
        etcd.start()
        yield etcd
    finally:
        starter.stop_all()


async def run_at_real_speed(work: Coroutine[Any, Any, None]) -> None:
    """Keeps the virtual clock from jumping to a timeout while `work` waits for a process."""
    task = asyncio.ensure_future(work)
    while not (await asyncio.wait([task], timeout=_POLL_INTERVAL_S))[0]:
        threading.Event().wait(_POLL_INTERVAL_S)
    task.result()


def _build_channel_functions(wrap: Callable[[grpc.Channel], object]) -> SimpleNamespace:
    def open_channel(open_real: Callable[..., grpc.Channel], *arguments: Any) -> object:
        *target, options = arguments
        return wrap(open_real(*target, [*options, *_QUICK_RECONNECT]))

    return SimpleNamespace(
        insecure_channel=partial(open_channel, insecure_channel), secure_channel=partial(open_channel, secure_channel)
    )


def _to_aio_error(error: Any) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(error.code(), grpc.aio.Metadata(), grpc.aio.Metadata(), error.details())


class _BlockingExecutor(ThreadPoolExecutor):
    def submit(self, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future = super().submit(work, *arguments, **options)
        wait([future], _CALL_TIMEOUT_S)
        return future


class _KeepAliveChannel:
    """A blocking channel that ignores timeouts. gRPC would add them to the virtual time, which is in the past."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self.unary_unary, self.close = channel.unary_unary, channel.close

    def stream_stream(self, *method: Any, **codecs: Any) -> Callable[..., Any]:
        start = self._channel.stream_stream(*method, **codecs)
        return lambda requests, metadata, **_: start(requests, metadata=metadata)


class _AsyncChannel:
    """The part of `grpc.aio.Channel` that the etcd client uses. It ignores timeouts too."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self.unary_stream = channel.unary_stream

    def unary_unary(self, *method: Any, **codecs: Any) -> Callable[..., Any]:
        start = self._channel.unary_unary(*method, **codecs).future

        async def call(request: Any, metadata: Sequence[Any] = (), **_: Any) -> Any:
            await asyncio.sleep(0)
            response, is_done = start(request, metadata=metadata, wait_for_ready=True), threading.Event()
            response.add_done_callback(lambda _: is_done.set())
            assert is_done.wait(_CALL_TIMEOUT_S), f"etcd did not answer {method}"
            try:
                return response.result()
            except grpc.RpcError as error:
                raise _to_aio_error(error) from error

        return call

    def stream_stream(self, *method: Any, **codecs: Any) -> Callable[..., _Watch]:
        return partial(_Watch, self._channel.stream_stream(*method, **codecs))

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    async def close(self, _grace_s: float | None = None) -> None:
        self._channel.close()


class _Watch:
    """A streaming call, whose responses a thread passes to the event loop."""

    def __init__(self, start: Callable[..., Any], metadata: Sequence[Any]) -> None:
        self._requests: SimpleQueue[Any] = SimpleQueue()
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        self._call = start(iter(self._requests.get, None), metadata=metadata)
        self._reader = threading.Thread(target=self._pass_responses, args=(asyncio.get_running_loop(),))
        self._reader.start()

    async def write(self, request: Any) -> None:
        self._requests.put(request)

    async def read(self) -> Any:
        return await self._responses.get()

    def cancel(self) -> None:
        self._call.cancel()
        self._requests.put(None)
        self._reader.join()

    def _pass_responses(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            for response in self._call:
                loop.call_soon_threadsafe(self._responses.put_nowait, response)
        except grpc.RpcError:
            pass  # The etcd client treats a failed watch like a closed one.
        loop.call_soon_threadsafe(self._responses.put_nowait, grpc.aio.EOF)
