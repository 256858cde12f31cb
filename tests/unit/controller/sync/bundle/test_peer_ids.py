"""Tests which controller IDs are accepted as peers for bundle exchange."""

import pytest

from controller.sync.link_scope import get_link_scope
from federation.errors import NotFound
from tests.unit.controller.linked_federation import ControllerTree


async def test_domain_without_a_controller_is_not_a_peer(childless: ControllerTree) -> None:
    root = childless["global"]
    record = root.state.authority.records["zone"]
    record.ClearField("controller")
    root.state.authority.put(record)

    with pytest.raises(NotFound):
        get_link_scope(root.replica.config, root.state, "")
