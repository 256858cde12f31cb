"""A site move between in-memory controllers, which a test advances step by step."""

from federation.events.aspects import ACTUAL_STATE, PLACEMENT
from federation.state.moves import get_known_moves
from federation.writes import moves
from federation.writes.move_copies import move_nodes
from federation.writes.moves import MovePhase
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, ParentOffer
from souverix.internal.v1.records_pb2 import Placement
from souverix.v1.node_pb2 import ActualState
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

NODE, REPORT = "nodes/n1", ActualState(components=running_app("1.0"))


class MovingSite:
    """A zone with one node, which has stopped writing to move from region a to the root. The root lacks its data."""

    def __init__(self) -> None:
        self.root = root = root_controller()
        self.region = child_controller(root, "a-control", "a")
        self.zone = zone = child_controller(self.region, "zone-control", "zone")
        root.receive_from(self.region)
        root.submit(lambda p: moves.start_move(p, DomainMove(source="zone", parent=ROOT, successor="new")))
        offer = MoveReply(offer=ParentOffer(controller=root.name))
        root.submit(lambda p: moves.write_reply(p, self.move, offer))
        assert self.coordinate() is MovePhase.OFFERED
        zone.receive_from(root)
        placed = Placement(domain="zone", epoch=1)
        zone.submit(lambda p: p.write("zone", NODE, PLACEMENT, placed, principal="user:test"))
        zone.submit(lambda p: p.write("zone", NODE, ACTUAL_STATE, REPORT, principal="node:n1"))
        zone.submit(lambda p: moves.close_source(p, self.move, zone.signer.public_key))

    @property
    def move(self) -> DomainMove:
        [move] = get_known_moves(self.root.state)
        return move

    def coordinate(self) -> MovePhase:
        """Runs all pending steps at the root."""
        while True:
            if MovePhase(self.move.phase) in moves.COPYING_PHASES:
                self.root.submit(lambda p: move_nodes(p, self.move, [NODE], lambda *_: None))
            if not moves.has_pending_work(self.root.state, self.move):
                return MovePhase(self.move.phase)
            self.root.submit(lambda p: moves.coordinate(p, self.move))

    def successor(self) -> MemoryController:
        """Returns the zone's controller after its switch, with an empty log."""
        self.root.receive_from(self.zone)
        assert self.coordinate() is MovePhase.COPIED
        successor = MemoryController("new-control", "new", self.root.root_signer)
        successor.signer = self.zone.signer
        return successor

    def finish(self) -> None:
        """Completes the move without syncing with the region."""
        successor = self.successor()
        successor.receive_from(self.root)
        successor.submit(lambda p: moves.write_reply(p, self.move, MoveReply(serves={})))
        self.root.receive_from(successor)
        assert self.coordinate() is MovePhase.DONE
