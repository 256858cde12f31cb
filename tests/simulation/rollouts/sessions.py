"""Connects simulated agents to the product's `DesiredStateSender` and `Dispatcher`.

A session has no handshake, heartbeats or latency. It opens once the node's report and link state are recorded, as after
the replay of a backlog.
"""

from functools import partial
from typing import TYPE_CHECKING

from controller.fleet.assignment.record import open_steps, read_assignment
from controller.fleet.assignment.restore_review import review_report
from controller.fleet.connectivity.timing import LinkTiming
from controller.nodelink.command_dispatch import Dispatcher
from controller.nodelink.desired_state_sender import DesiredStateSender
from controller.nodelink.link import Link, LinkCloseReason
from controller.nodelink.links import Links
from controller.nodelink.session_states import NodeSession, SessionState
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import ACTUAL_STATE, LINK_STATE, PLACEMENT
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.simulation.rollouts.nodes import Node

if TYPE_CHECKING:
    from tests.simulation.rollouts.leaders import Leader

_TIMING = LinkTiming(nodes=1, min_interval_s=1.0, max_heartbeats_per_s=1.0, lease_ttl_s=1.0)

_MODE_IF_CONNECTED = {
    True: connectivity_pb2.CONNECTIVITY_MODE_LIVE,
    False: connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED,
}


class NodeLink(Link):
    """Hands each frame to the node at once."""

    def __init__(self, leader: Leader, agent: Node) -> None:
        session = NodeSession(b"%d" % leader.replica.world.events)
        session.state, fence = SessionState.LIVE, nodelink_pb2.Fence()
        super().__init__(agent.name, agent.domain, "", agent.name, session, fence, 0.0, lambda: True, _TIMING)
        self._leader, self._agent, self._connection = leader, agent, agent.connection
        self.desired_state, self.supports_start_deadlines = None, True
        self.held_commands = self.running_changes = frozenset({*agent.commands.postponed, *agent.commands.running})

    @property
    def is_connected(self) -> bool:
        """Whether the agent still uses this link, and the leader still has its lease."""
        replica = self._leader.replica
        return self._connection == self._agent.connection and replica.token == replica.controller.log.token

    def send(self, frame: nodelink_pb2.ConnectResponse) -> bool:
        node, rollouts, state = self._agent, self._leader.rollouts, self._leader.state
        if not (self.is_open and self.is_connected):
            return False
        with rollouts.restrictions.delivering(node):
            if frame.HasField("desired_state"):
                delivered = frame.desired_state
                rollouts.groups.delivering(state, node, delivered)
                rollouts.checks.delivering(state, node, delivered)
                node.open_steps = open_steps(read_assignment(state, self.domain, node.subject))
                attempt = delivered.terms.attempt
                node.unbudgeted_values = rollouts.find_unbudgeted_values(state, self.domain, node, attempt)
                node.receive(delivered, frame.send_time.ToMilliseconds())
            else:
                node.commands.receive(frame)
        return True


class NodeSessions(Reconciler[Node]):
    """Opens and closes a leader's links, and records the nodes' reports and link states."""

    def __init__(self, leader: Leader) -> None:
        super().__init__(leader)
        self._rollouts, self._domain = leader.rollouts, leader.replica.controller.domain
        self.links = Links(max_links=100, timing=_TIMING)
        self.sender, self.dispatcher = DesiredStateSender(leader, self.links), Dispatcher(leader, self.links)

    def enqueue_initial(self) -> None:
        self.queue.add_all(self._rollouts.nodes.values())

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        subjects = {key.subject for key in applied_commit.select_keys(ACTUAL_STATE, LINK_STATE, PLACEMENT)}
        self.queue.add_all(node for node in self._rollouts.nodes.values() if node.subject in subjects)

    async def reconcile(self, key: Node) -> ReconcileResult:
        node, state, domain = key, self.state, self._domain
        self._rollouts.rejoin_if_stray(node)
        placement = PLACEMENT.read(state, domain, node.subject)
        is_here = placement is not None and placement.domain == domain
        is_calling = is_here and node.is_online and node.domain == domain
        link = self.links.get(node.name)
        if isinstance(link, NodeLink) and not (is_calling and link.is_connected):
            link.mark_disconnected(LinkCloseReason("link_lost", ""))
            self.links.remove(link)
            self.dispatcher.link_closed(link)
            link = None
        if not is_here:
            return None
        recorded_link = LINK_STATE.read(state, domain, node.subject) or connectivity_pb2.LinkState()
        has_news = is_calling and ACTUAL_STATE.read(state, domain, node.subject) != node.report
        if has_news or recorded_link.mode != _MODE_IF_CONNECTED[is_calling]:
            return partial(self._record, node=node, report=node.report if is_calling else None)
        if is_calling and link is None:
            self.links.add(link := NodeLink(self.replica, node))
            node.commands.repeat_results()
            self.dispatcher.link_opened(link)
            self.sender.link_opened(link)
        for result in node.commands.take_results() if link else ():
            self.dispatcher.on_result(link, result)
        return None

    def _record(self, proposal: Proposal, node: Node, report: node_pb2.ActualState | None) -> None:
        """`report` is None if the node is not connected."""
        domain, mode = self._domain, _MODE_IF_CONNECTED[report is not None]
        if report is not None and report != ACTUAL_STATE.read(proposal, domain, node.subject):
            review_report(proposal, domain, node.subject, report)
            proposal.write(domain, node.subject, ACTUAL_STATE, report, principal=self.principal)
        if (LINK_STATE.read(proposal, domain, node.subject) or connectivity_pb2.LinkState()).mode != mode:
            link = connectivity_pb2.LinkState(mode=mode)
            link.since.FromMilliseconds(proposal.wall_ms)
            proposal.write(domain, node.subject, LINK_STATE, link, principal=self.principal)
