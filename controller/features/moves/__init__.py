"""Moves a domain to a different parent. See `federation.writes.moves` for the phases and terminology."""

from controller.config.moves import read_moves
from controller.features.moves.api import MoveService
from controller.features.moves.coordinator import MoveCoordinator
from controller.features.moves.replies import MoveResponder
from controller.features.moves.switch import SuccessorSwitch
from controller.fleet.attention.signals import FormerDomain
from controller.rpc.host import Host
from souverix.v1 import move_pb2


def install(host: Host) -> None:
    """Registers MoveService, and the background tasks that carry out this controller's part in a move."""
    replica = host.replica
    host.serve(move_pb2, MoveService(replica))
    host.run_on_leader(MoveCoordinator(replica))
    host.run_on_leader(MoveResponder(replica, host.issuer, host.node_links.link_manager.gauges))
    host.run_always(SuccessorSwitch(replica, host.issuer, host.blobs))
    past_moves = read_moves(host.config.controller.data_dir)
    host.signals.provide(FormerDomain, lambda: [FormerDomain(move.source) for move in past_moves[-1:]])
