"""Packet loss is measured from the kernel's connection counters."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from souverix.node.link import uplink
from souverix.node.link.uplink import LossEstimator, SegmentCounts, Uplink
from souverix.payloads.files import PayloadChunk, PayloadChunks
from tests.unit.node.agent_fixtures import agent_settings


def test_loss_is_measured_over_at_least_the_last_hundred_segments() -> None:
    loss = LossEstimator()
    for connections, percent in [
        ({"a": SegmentCounts(60, 0)}, None),
        ({"a": SegmentCounts(90, 2), "b": SegmentCounts(9, 0)}, None),
        ({"a": SegmentCounts(90, 2), "b": SegmentCounts(10, 0)}, 2.0),
        ({"b": SegmentCounts(109, 50)}, 2.0),
        # A new connection has replaced one with the same name, so all of its segments are new.
        ({"b": SegmentCounts(101, 0)}, 25.0),
        ({"b": SegmentCounts(201, 0)}, 0.0),
        ({}, 0.0),
    ]:
        loss.update(connections)
        assert loss.percent == percent


async def test_payloads_are_fetched_from_the_connected_address_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def first_address(addresses: Sequence[str], *_: object) -> PayloadChunks:
        yield PayloadChunk(0, addresses[0].encode(), len(addresses[0]))

    monkeypatch.setattr(uplink, "download", first_address)
    link = Uplink(agent_settings("127.0.0.1:1", "127.0.0.1:2"), tmp_path, lambda: None)
    link.prefer("127.0.0.1:2")
    assert [piece.data async for piece in link.fetch("sha256:0", 0)] == [b"127.0.0.1:2"]
