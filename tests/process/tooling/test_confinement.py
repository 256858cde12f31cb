"""An in-process test that uses resources outside its process fails with an explanation."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.support.confinement import confined


@pytest.mark.parametrize(
    "leave",
    [
        lambda: socket.create_connection(("127.0.0.1", 1)),
        lambda: subprocess.run([sys.executable, "--version"], check=True),
    ],
    ids=["socket", "process"],
)
def test_confinement_violation_fails_the_test_even_if_the_error_is_caught(
    leave: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        pytest.raises(pytest.fail.Exception, match="belongs in tests/process"),
        confined(monkeypatch),
        contextlib.suppress(OSError),
    ):
        leave()
