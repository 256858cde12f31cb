"""A controller starts programs while it serves calls."""

from __future__ import annotations

import subprocess
import sys

import pytest

_PROGRAM = """
import os
import controller.main
print(os.environ["GRPC_ENABLE_FORK_SUPPORT"])
"""


def test_grpc_does_not_go_on_in_the_copy_that_starts_a_program(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    assert subprocess.check_output([sys.executable, "-c", _PROGRAM], text=True) == "0\n"
