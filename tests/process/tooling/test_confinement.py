"""A confined test that leaves its process fails, and is told what to do."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.confinement import confined


@pytest.mark.parametrize(
    "leave",
    [
        lambda: socket.create_connection(("127.0.0.1", 1)),
        lambda: subprocess.run([sys.executable, "--version"], check=True),
    ],
    ids=["socket", "process"],
)
def test_who_leaves_the_process_fails_though_the_error_was_handled(
    leave: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        pytest.raises(pytest.fail.Exception, match="belongs in tests/process"),
        confined(monkeypatch),
        contextlib.suppress(OSError),
    ):
        leave()
