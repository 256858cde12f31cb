"""Shell completion times out if the controller does not respond. The timeout runs in real time."""

import time

import grpc
import pytest

from souverix.cli import completion
from souverix.v1 import node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, NoReply, ScriptedController, completions

END = ErrorReply(grpc.StatusCode.PERMISSION_DENIED, "enough")


@pytest.mark.parametrize("answer", [END, NoReply()])
async def test_completion_times_out_quickly_and_silently(
    serve: Serve,
    controller: ScriptedController,
    answer: ErrorReply | NoReply,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(completion, "MAX_WAIT_S", 0.5)
    controller.on(node_pb2.ListNodesRequest, answer)
    address = await serve(controller)
    began_s = time.monotonic()
    assert await completions(f"delete node --timeout 1m --server {address}", "") == []
    assert time.monotonic() - began_s < 10
    assert capsys.readouterr() == ("", "")
