"""Network namespaces without root access, for tests and benchmarks that need their own network devices.

Only a single-threaded process can enter a user namespace, so a function that is marked `@isolated` runs in a new
process. There it may create devices, change `net.*` sysctls, and create further namespaces with `NetworkNamespace`.
"""

import asyncio
import functools
import importlib
import inspect
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self, overload

from controller.eventlog import die_with_parent

_THREAD_NAMESPACE = "/proc/thread-self/ns/net"


@overload
def isolated[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]: ...
@overload
def isolated[**P, T](function: Callable[P, T]) -> Callable[P, T]: ...
def isolated[**P](function: Callable[P, Any]) -> Callable[P, Any]:
    """Makes a module-level function, such as a test, run in a new process with its own network namespace.

    The namespace has only a loopback device. Arguments and the result are pickled. A call blocks, also for a coroutine
    function. If the function raises an error, its traceback is printed, and the call raises `ChildProcessError`.
    """

    @functools.wraps(function)
    def call(*arguments: P.args, **options: P.kwargs) -> Any:
        with tempfile.NamedTemporaryFile() as file:
            exchange = Path(file.name)
            exchange.write_bytes(pickle.dumps((function.__module__, function.__name__, arguments, options)))
            command = [
                *("unshare", "--map-root-user", "--net"),
                *(sys.executable, "-I", "-S", die_with_parent.__file__, str(os.getpid())),
                *(sys.executable, "-P", "-m", __name__, file.name),
            ]
            if code := subprocess.run(command, check=False).returncode:
                raise ChildProcessError(f"{function.__name__} failed with exit code {code}; see its standard error")
            return pickle.loads(exchange.read_bytes())  # noqa: S301 our own child wrote it

    return call


class NetworkNamespace:
    """A further network namespace, within an `isolated` function. Use it as a context manager."""

    def __enter__(self) -> Self:
        with _namespace_restored():
            os.unshare(os.CLONE_NEWNET)
            self._descriptor = os.open(_THREAD_NAMESPACE, os.O_RDONLY)
            run_ip("link set lo up")
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Moves the calling thread into the namespace for a block.

        Sockets, threads and processes that the block creates stay there. So start gRPC's threads before the block, for
        example with `grpc.aio.server()`, and only add the server's port within it.
        """
        with _namespace_restored():
            os.setns(self._descriptor, os.CLONE_NEWNET)
            yield


def run_ip(*commands: str) -> None:
    """Runs ip(8) commands in the calling thread's namespace. Raises `subprocess.CalledProcessError`."""
    subprocess.run(["ip", "-batch", "-"], input="\n".join([*commands, ""]), text=True, check=True)


@contextmanager
def _namespace_restored() -> Iterator[None]:
    with Path(_THREAD_NAMESPACE).open() as original:
        try:
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)


def _run_call(exchange: Path) -> None:
    """Runs the call that `isolated` wrote to a file, and replaces it with the result."""
    run_ip("link set lo up")
    module, name, arguments, options = pickle.loads(exchange.read_bytes())  # noqa: S301 our own parent wrote it
    result = inspect.unwrap(getattr(importlib.import_module(module), name))(*arguments, **options)
    exchange.write_bytes(pickle.dumps(asyncio.run(result) if inspect.iscoroutine(result) else result))


if __name__ == "__main__":
    _run_call(Path(sys.argv[1]))
