"""Finished commands must not slow down a controller's start."""

from __future__ import annotations

import pytest

from controller.readmodel.store.command_rows import StoredCommandRows
from federation.state.commands import Gap, RowKey
from souverix.v1.command_pb2 import GetCommandRequest
from tests.fleet.fleet import Fleet


def test_a_new_leader_reads_only_unfinished_commands(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, node = fleet.root, fleet.add_node("edge")
    root.ctl("command ping edge --wait")
    fleet.advance(seconds=3)
    node.stop()
    unfinished = root.ctl("command ping edge -o json").json["command"]["name"]
    load, reads = StoredCommandRows.load, list[RowKey]()

    def record_read(rows: StoredCommandRows, key: RowKey) -> bytes | Gap:
        reads.append(key)
        return load(rows, key)

    monkeypatch.setattr(StoredCommandRows, "load", record_read)
    root.restart()
    node.start()
    fleet.advance(seconds=10)

    assert not root.attention("COMMAND_UNSUCCESSFUL")
    assert root.api.GetCommand(GetCommandRequest(name=unfinished)).command.deliveries.succeeded == 1
    assert reads
    assert [key for key in reads if unfinished not in key] == []
