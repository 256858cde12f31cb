"""A daemon exits when a critical task fails, so that its service manager restarts it."""

from unittest.mock import patch

import pytest

from controller.readmodel.store.connections import StoreFileCorrupt
from controller.readmodel.store.store import Store
from souverix.node.link.connection import LinkConnection
from souverix.node.relay.server import RelayServer
from tests.fleet.fleet import Fleet


def test_a_relay_exits_when_its_report_writer_fails(fleet: Fleet) -> None:
    with (
        patch.object(RelayServer, "run", side_effect=RuntimeError("broken")),
        pytest.RaisesGroup(pytest.RaisesExc(RuntimeError, match="broken"), flatten_subgroups=True),
    ):
        fleet.add_relay("relay-1")


def test_an_agent_exits_when_its_stream_writer_fails(fleet: Fleet) -> None:
    with (
        patch.object(LinkConnection, "_next_frame", side_effect=RuntimeError("broken")),
        pytest.RaisesGroup(pytest.RaisesExc(RuntimeError, match="broken"), flatten_subgroups=True),
    ):
        fleet.add_node("edge-1")


def test_a_controller_exits_if_its_store_writer_fails_again_after_a_rebuild(fleet: Fleet) -> None:
    with (
        patch.object(Store, "_is_caught_up", side_effect=RuntimeError("broken")),
        pytest.raises(StoreFileCorrupt, match="broken"),
    ):
        fleet.advance(seconds=10)

    assert fleet.root.log.count("background task failed task=Store._run") == 2
