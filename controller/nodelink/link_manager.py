"""State that all agent sessions of one replica share: links, the connect queue, replay slots and staged backlogs."""

import asyncio
import logging
import time
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from controller.auth.client_identity import CertificateAuthenticator
from controller.content.blobs import BlobStore
from controller.fleet.attention.signals import StrayAgent
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.table import Disconnect
from controller.fleet.connectivity.timing import LinkTiming
from controller.fleet.state_view import find_node_placement
from controller.nodelink.attestation import AttestationScheduler
from controller.nodelink.budgets import NodeBudgets
from controller.nodelink.command_dispatch import Dispatcher
from controller.nodelink.connect_queue import ConnectQueue
from controller.nodelink.connectivity import ConnectivityRecorder
from controller.nodelink.desired_state_sender import DesiredStateSender
from controller.nodelink.duplicate_agents import DuplicateAgents
from controller.nodelink.fences import FenceGuard
from controller.nodelink.gauges import GaugePublisher
from controller.nodelink.handshake import ENROLLMENTS_BURST, ENROLLMENTS_PER_S, ConnectionRejected, OpenEnrollment
from controller.nodelink.incidents import IncidentRecorder
from controller.nodelink.link import MAX_FRAME_BYTES, ConnectionAttempt, Link
from controller.nodelink.links import Links
from controller.nodelink.replays import ReplayTracker
from controller.nodelink.reports import report_pacer
from controller.nodelink.restore_holds import RestoreHoldReconciler
from controller.nodelink.staging import SuspendedReplays
from controller.nodelink.stray_agents import StrayAgents
from controller.nodelink.suspended_fragments import SuspendedFragments
from controller.nodelink.trust_updates import TrustUpdates
from controller.replica.journal import Journal
from controller.replica.node_rules import OPERATE
from controller.replica.replica import Replica
from controller.scheduling.token_bucket import TokenBucket
from controller.sync.autonomy import is_autonomy_restricted
from souverix.agent.v1 import nodelink_pb2
from souverix.tasks import spawn
from souverix.trust.identity import Identity, Kind
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import reconnect_pb2

_log = logging.getLogger(__name__)


#: Retry delay for agents that are rejected because the controller is at capacity.
BUSY_RETRY_S = 5.0


class LinkManager:
    """The shared state of one replica's links. `journal` is set while agents are served."""

    def __init__(
        self, replica: Replica, blobs: BlobStore, authenticator: CertificateAuthenticator | None = None
    ) -> None:
        agents = replica.config.agents
        self.replica = replica
        self.blobs = blobs
        #: Verifies the certificates that are bound to agents' keys. None without TLS; then no certificate is required.
        self.authenticator = authenticator
        self.controller = replica.config.controller.id
        lease_ttl_s = replica.config.log.lease_ttl_s
        timing = LinkTiming(0, agents.heartbeat_interval_s, agents.max_heartbeats_per_s, lease_ttl_s)
        self.links = Links(agents.max_links, timing)
        self.dispatcher = Dispatcher(replica, self.links)
        self.connectivity = ConnectivityRecorder(replica, self.links)
        self.enrollment = OpenEnrollment(
            agents.enrollment == "open",
            TokenBucket(ENROLLMENTS_PER_S, ENROLLMENTS_BURST, time.monotonic()),
            replica.state,
            lambda: is_autonomy_restricted(replica, OPERATE),
        )
        self.connect_queue = ConnectQueue(self.links, agents.reconnect_limit_per_s, agents.arrivals_per_s)
        #: Limits concurrent replays of large backlogs. Slots are granted in FIFO order.
        self.replay_slots = asyncio.Semaphore(agents.max_replays)
        self.suspended_replays = SuspendedReplays()
        self.suspended_fragments = SuspendedFragments(MAX_FRAME_BYTES)
        self.replays = ReplayTracker()
        self.incidents = IncidentRecorder(time.monotonic())
        self.duplicate_agents = DuplicateAgents()
        self.stray_agents = StrayAgents()
        #: The nodes whose link may have an unresolved `duplicate_attempt`.
        self._contested_nodes: set[str] = set()
        self.verifier = Ed25519Verifier()
        self.budgets = NodeBudgets(replica)
        self.gauges = GaugePublisher(replica)
        self.report_pacer = report_pacer()
        self.attestation = AttestationScheduler(replica, self.links, self.verifier, self.budgets)
        self.desired_state_sender = DesiredStateSender(replica, self.links)
        self.restore_holds = RestoreHoldReconciler(replica)
        self.trust_updates = TrustUpdates(self.links, authenticator)
        self.fence_guard = FenceGuard(replica)
        self.journal: Journal | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def is_serving(self) -> bool:
        """Whether agents are accepted, which requires this replica to be the leader and the service to be running."""
        return self.journal is not None and self.replica.is_leader

    def list_stray_agents(self) -> list[StrayAgent]:
        """Returns the agents that keep calling although this controller does not serve their nodes."""
        return list(self.stray_agents.iter_signals(self.replica.state, time.monotonic()))

    def reset(self) -> None:
        """Discards the replay state and background tasks of the previous leadership term."""
        self.suspended_replays.clear()
        self.replays.clear()
        for task in self._tasks:
            task.cancel()

    async def require_journal(self) -> Journal:
        """Returns the leader's journal. On a standby, raises `ConnectionRejected` with the leader's address,
        if known.
        """
        journal = self.journal
        if journal is not None and self.is_serving:
            return journal
        leader = await self.replica.leader_hint.leader()
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_NOT_LEADER,
            f"replica {self.replica.config.controller.replica} is not the leader of {self.controller}"
            + (f"; the current leader is {leader}" if leader else ""),
            leader_address=leader.rpartition("@")[2],
        )

    def fence(self, placement_epoch: int) -> nodelink_pb2.Fence:
        """Builds the fencing information that lets a node reject frames from a former leader or controller."""
        return nodelink_pb2.Fence(
            placement_epoch=placement_epoch,
            controller=self.controller,
            incarnation=self.replica.incarnation,
            fencing_token=self.journal.fencing_token if self.journal is not None else 0,
        )

    def evict_previous_link(self, hello: nodelink_pb2.AgentHello, attempt: ConnectionAttempt) -> None:
        """Prepares for a new link by closing the node's previous link, if any.

        A connection from the same agent instance always replaces the previous link. An agent uses one stream at a time,
        directly or through a relay, so it has already abandoned the previous stream.

        Raises:
            ConnectionRejected: If the link limit is reached, or a different agent for the node is still alive.
        """
        existing_link, now_s = self.links.get(hello.node), attempt.at_s
        if existing_link is not None:
            same_instance = (existing_link.agent_instance_id, existing_link.source) == (
                hello.agent_instance_id,
                hello.source,
            )
            if self.links.is_alive(existing_link, now_s) and not same_instance:
                existing_link.duplicate_attempt = attempt
                self._contested_nodes.add(hello.node)
                # Probe the old connection. If the host has rebooted, the connection is reset long before it would time
                # out.
                existing_link.send_timing(self.links.timing, now_s)
                wait_s = existing_link.allowed_silence_s - (now_s - existing_link.heard_s)
                wait_s = min(wait_s, replace(self.links.timing, nodes=0).node_silence_s)
                raise ConnectionRejected(
                    nodelink_pb2.LINK_END_DUPLICATE,
                    f"another agent is already connected as node {hello.node} (last seen "
                    f"{now_s - existing_link.heard_s:.1f} s ago); stop that agent, or wait for its "
                    "connection to time out",
                    max(1.0, wait_s),
                )
            if same_instance:
                path = f"through relay {attempt.relay}" if attempt.relay else "directly"
                message = f"node {existing_link.node} has reconnected {path}"
                existing_link.close(nodelink_pb2.LINK_END_HANDED_OVER, "handed_over", message, is_transition=False)
            else:
                message = "the connection was replaced by a newer connection from the same node"
                existing_link.close(nodelink_pb2.LINK_END_DUPLICATE, "replaced", message, is_transition=False)
            existing_link.save_for_next_link()
            self.suspended_fragments.suspend(existing_link.node, existing_link.flow.reassembler)
            self.links.remove(existing_link)
            self.dispatcher.link_closed(existing_link)
            self.connectivity.record_disconnect(existing_link.node, Disconnect("connection_lost", message))
            self.attestation.link_closed(existing_link)
        self.check_capacity(hello.node)

    def check_capacity(self, node: str) -> None:
        """Raises `ConnectionRejected` if connecting this node would exceed the link limit."""
        if self.links.is_full and self.links.get(node) is None:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"the controller has reached its limit of {len(self.links)} connected nodes (agents.max_links)",
                BUSY_RETRY_S,
            )

    async def check_contested_links(self, journal: Journal) -> None:
        """Records an incident for every link that has been active since a second agent was rejected."""
        for node in sorted(self._contested_nodes):
            link = self.links.get(node)
            if link is None or link.duplicate_attempt is None:
                self._contested_nodes.discard(node)
            elif link.heard_s > link.duplicate_attempt.at_s:
                await self.record_duplicate_agent(link, journal)

    async def record_duplicate_agent(self, link: Link, journal: Journal) -> None:
        """Records a duplicate-agent incident. Called if the original agent is still active after a second agent was
        rejected.
        """
        duplicate, link.duplicate_attempt = link.duplicate_attempt, None
        if duplicate is None:
            return
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_DUPLICATE_AGENT,
            evidence=f"rejected a second agent at {duplicate.peer} while the agent at {link.peer} is still "
            "connected; the state directory was copied, or the agent is running twice on one "
            "host",
            source=duplicate.peer,
            relay=duplicate.relay,
            linked_source=link.peer,
            certificate=duplicate.certificate,
        )
        await self.record_incident(link.domain, link.node, incident, journal)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a background task that keeps running after the link closes, until the leadership term ends."""
        task = spawn(work, on_failure=None)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def record_incident(
        self, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident, journal: Journal
    ) -> None:
        """Records and logs `incident` for `node`, subject to rate limiting."""
        if await self.incidents.record(journal, domain, node, incident, time.monotonic()):
            log_fields = {"node": node, "cause": incident.evidence}
            _log.warning("node reconnect incident", extra=log_fields)

    async def record_caller_incident(
        self, caller: Identity, incident: reconnect_pb2.ReconnectIncident, journal: Journal
    ) -> None:
        """Records an incident against the caller's own node. If this controller has no such node, only writes an audit
        entry.
        """
        state_view = self.replica.state
        placement = find_node_placement(state_view, f"nodes/{caller.name}")
        if (
            placement is not None
            and caller.kind in (Kind.NODE, Kind.RELAY)
            and self.is_in_scope(caller, placement.domain)
            and delivering_controller(state_view.authority, placement.domain) == self.controller
        ):
            await self.record_incident(placement.domain, caller.name, incident, journal)
        else:
            await self.incidents.audit(journal, caller, incident, time.monotonic())

    def is_in_scope(self, identity: Identity, domain: str) -> bool:
        """Returns whether an identity belongs to `domain` or one of its ancestors."""
        authority = self.replica.state.authority
        return domain == identity.domain or authority.is_within(domain, identity.domain)
