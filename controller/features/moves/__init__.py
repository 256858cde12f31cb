"""Moves of sites below another parent. `federation.writes.moves` has the steps."""

from __future__ import annotations

from controller.features.moves.api import MoveMethods
from controller.features.moves.coordinator import MoveCoordinator
from controller.features.moves.replies import MoveReplies
from controller.features.moves.switch import Switch
from controller.rpc.host import Host
from souverix.v1 import move_pb2


def install(host: Host) -> None:
    """Serves moves, and takes this controller's part in them."""
    replica = host.replica
    host.serve(move_pb2, MoveMethods(replica))
    host.run_on_leader(MoveCoordinator(replica))
    host.run_on_leader(MoveReplies(replica, host.issuer))
    host.run_always(Switch(replica, host.issuer, host.blobs))
