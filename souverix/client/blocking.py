"""The synchronous client.

It drives the coroutines of `AsyncClient` over blocking channels. The coroutines then never suspend, so they run to
completion without an event loop.
"""

from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Self, Unpack

from souverix.client.client import BlockingCalls, Streaming, Unary
from souverix.client.command_results import CommandResult
from souverix.client.commands import AsyncCommand, Parameters, ScriptOptions
from souverix.client.contexts import Context
from souverix.dial.dialer import run_blocking
from souverix.v1 import command_pb2


class Client:
    """The synchronous equivalent of `AsyncClient`."""

    def __init__(self, context: Context | None = None, note: Callable[[str], None] | None = None) -> None:
        self._calls = BlockingCalls(context, note)
        #: The server addresses and credentials.
        self.context = self._calls.context

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """See `AsyncClient.close`."""
        run_blocking(self._calls.close())

    @property
    def address(self) -> str:
        """See `AsyncClient.address`."""
        return self._calls.address

    @property
    def handshake_s(self) -> float:
        """See `AsyncClient.handshake_s`."""
        return self._calls.handshake_s

    def call[T](self, request: Unary[T] | Callable[[], Iterator[Unary[T]]]) -> T:
        """See `AsyncClient.call`."""
        return run_blocking(self._calls.call(request))

    def stream[T](
        self, request: Streaming[T] | Callable[[], Iterator[Streaming[T]]], limit_s: float | None = None
    ) -> Iterator[T]:
        """See `AsyncClient.stream`."""
        return _iterate_blocking(self._calls.stream(request, limit_s))

    def watch[T](
        self, request: Streaming[T], limit_s: float | None = None, opened: Callable[[], object] = lambda: None
    ) -> Iterator[T]:
        """See `AsyncClient.watch`."""
        return _iterate_blocking(self._calls.watch(request, limit_s, opened))

    def fetch_all[T](self, request: Unary[T], limit: int = 0) -> T:
        """See `AsyncClient.fetch_all`."""
        return run_blocking(self._calls.fetch_all(request, limit))

    def command(self, request: command_pb2.IssueCommandRequest) -> Command:
        """See `AsyncClient.command`."""
        return Command(run_blocking(self._calls.command(request)))

    def run_script(
        self, script: str, parameters: Parameters | None = None, **options: Unpack[ScriptOptions]
    ) -> Command:
        """See `AsyncClient.run_script`."""
        return Command(run_blocking(self._calls.run_script(script, parameters, **options)))

    def get_command(self, name: str) -> Command:
        """See `AsyncClient.get_command`."""
        return Command(run_blocking(self._calls.get_command(name)))


class Command:
    """The synchronous equivalent of `AsyncCommand`."""

    def __init__(self, command: AsyncCommand) -> None:
        self._command = command

    @property
    def name(self) -> str:
        """See `AsyncCommand.name`."""
        return self._command.name

    @property
    def state(self) -> command_pb2.Command:
        """See `AsyncCommand.state`."""
        return self._command.state

    def results(self, timeout_s: float | None = None) -> Iterator[CommandResult]:
        """See `AsyncCommand.results`."""
        return _iterate_blocking(self._command.results(timeout_s))

    def wait(self, timeout_s: float | None = None) -> command_pb2.Command:
        """See `AsyncCommand.wait`."""
        return run_blocking(self._command.wait(timeout_s))

    def refresh(self) -> command_pb2.Command:
        """See `AsyncCommand.refresh`."""
        return run_blocking(self._command.refresh())

    def cancel(self, reason: str = "") -> bool:
        """See `AsyncCommand.cancel`."""
        return run_blocking(self._command.cancel(reason))


def _iterate_blocking[T](replies: AsyncGenerator[T]) -> Iterator[T]:
    try:
        while True:
            yield run_blocking(anext(replies))
    except StopAsyncIteration:
        return
    finally:
        run_blocking(replies.aclose())
