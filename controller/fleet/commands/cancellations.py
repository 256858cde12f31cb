"""Reads and builds the requests to cancel a command in one domain, for all of its targets or for single nodes."""

from typing import NamedTuple

from controller.fleet.state_view import StateView
from federation.events.aspects import COMMAND_CANCEL
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.internal.v1.records_pb2 import CancelRequest


class Cancellations(NamedTuple):
    """The union of a command's cancellation requests in one domain, which can be concurrent."""

    #: The earliest request that cancels all targets, if any.
    for_all: Write[CancelRequest] | None
    #: The IDs of the nodes whose deliveries were cancelled individually.
    nodes: frozenset[str]

    def covers(self, node: str) -> bool:
        """Returns whether a node's delivery is cancelled. An empty `node` stands for all targets."""
        return self.for_all is not None or node in self.nodes

    def build_request(self, command_id: str, reason: str, node: str) -> CancelRequest:
        """Builds the request that also cancels `node`, or all targets if it is empty. It replaces the known ones."""
        return CancelRequest(command_id=command_id, reason=reason, nodes=sorted({*self.nodes, node}) if node else ())


def read_cancellations(state_view: StateView, domain: str, subject: str) -> Cancellations:
    """Returns the cancellations of the command with the subject "commands/{id}"."""
    requests = [(write, write.body().nodes) for write in state_view.siblings(Key(domain, subject, COMMAND_CANCEL))]
    return Cancellations(
        min((write for write, nodes in requests if not nodes), key=lambda write: write.hlc, default=None),
        frozenset(node for _, nodes in requests for node in nodes),
    )
