"""`souverixctl` output on a real terminal."""

import asyncio
import os
import pty
import subprocess
import sys

import pytest

from souverix.v1 import node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.listed_nodes import address as address
from tests.unit.cli.listed_nodes import node
from tests.unit.cli.scripted import ScriptedController


def on_terminal(*arguments: str, **environment: str) -> bytes:
    """Returns the standard output of a real run on a terminal."""
    leader, follower = pty.openpty()
    with os.fdopen(leader, "rb", buffering=0) as terminal:
        try:
            process = subprocess.Popen(
                [sys.executable, "-m", "souverix.cli.main", *arguments],
                stdout=follower,
                stderr=subprocess.PIPE,
                env={**os.environ, "TERM": "xterm-256color", **environment},
            )
        finally:
            os.close(follower)
        with process:
            process.communicate(timeout=60)
        seen = b""
        while True:
            try:
                seen += terminal.read(65536)
            except OSError:  # a pty raises this when its other side is closed
                return seen


@pytest.mark.parametrize(
    ("arguments", "environment", "coloured"),
    [((), {}, True), (("--no-color",), {}, False), ((), {"NO_COLOR": "1"}, False), ((), {"TERM": "dumb"}, False)],
)
async def test_color_is_used_only_on_terminals_that_allow_it(
    address: str, arguments: tuple[str, ...], environment: dict[str, str], coloured: bool
) -> None:
    seen = await asyncio.to_thread(on_terminal, "get", "nodes", "--server", address, *arguments, **environment)
    assert b"n1" in seen
    assert (b"\x1b[" in seen) is coloured


@pytest.mark.parametrize("terminal", ["xterm", "dumb", "unknown"])
async def test_ids_are_never_truncated(serve: Serve, controller: ScriptedController, terminal: str) -> None:
    nodes = [node("n" * 63), node("m" * 63)]
    for other_node in nodes:
        other_node.actual_state.components.add(name="app", version="v" * 60)
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=nodes))
    seen = await asyncio.to_thread(
        on_terminal, "get", "nodes", "--server", await serve(controller), TERM=terminal, COLUMNS="40"
    )
    assert b"n" * 63 in seen
    assert b"v" * 60 in seen
