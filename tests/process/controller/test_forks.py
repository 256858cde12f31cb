"""A controller can spawn subprocesses while it serves RPCs."""

import subprocess
import sys

import pytest

_PROGRAM = """
import os
import controller.main
print(os.environ["GRPC_ENABLE_FORK_SUPPORT"])
"""


def test_grpc_does_not_keep_running_in_a_forked_child(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    assert subprocess.check_output([sys.executable, "-c", _PROGRAM], text=True) == "0\n"
