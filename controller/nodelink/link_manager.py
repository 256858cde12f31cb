"""State that all agent sessions of one replica share: links, admission, replay slots and staged backlogs."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from controller.auth.client_identity import CertificateAuthenticator
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.table import Disconnect
from controller.fleet.connectivity.timing import Timing
from controller.fleet.facts import home_of
from controller.nodelink.admission import Admission
from controller.nodelink.attestation import AttestationScheduler
from controller.nodelink.budgets import Budgets
from controller.nodelink.command_dispatch import Dispatcher
from controller.nodelink.connectivity import ConnectivityRecorder
from controller.nodelink.drift_correction import DriftCorrector
from controller.nodelink.duplicate_agents import DuplicateAgents
from controller.nodelink.handshake import (
    ENROLLMENTS_BURST,
    ENROLLMENTS_PER_S,
    ConnectionRejected,
    Enrollment,
)
from controller.nodelink.incidents import Incidents
from controller.nodelink.link import MAX_FRAME_BYTES, Link, Newcomer
from controller.nodelink.links import Links
from controller.nodelink.replays import Replays
from controller.nodelink.reports import report_pacer
from controller.nodelink.staging import SuspendedReplays
from controller.nodelink.suspended_fragments import SuspendedFragments
from controller.nodelink.trust_updates import TrustUpdates
from controller.replica.blobs import BlobStore
from controller.replica.journal import Journal
from controller.replica.node_rules import OPERATE
from controller.replica.replica import Replica
from controller.scheduling.token_bucket import TokenBucket
from controller.sync.autonomy import is_bound
from souverix.agent.v1 import nodelink_pb2
from souverix.tasks import spawn
from souverix.trust.identity import Identity, Kind
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import reconnect_pb2

_log = logging.getLogger(__name__)


#: Retry delay for agents that are rejected for lack of room, not for a fault of their own.
BUSY_RETRY_S = 5.0


class LinkManager:
    """The shared state of one replica's links. `journal` is set while agents are served."""

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        authenticator: CertificateAuthenticator | None = None,
    ) -> None:
        agents = replica.config.agents
        self.replica = replica
        self.blobs = blobs
        #: Verifies the certificates that are bound to agents' keys. None without TLS; then no certificate is required.
        self.authenticator = authenticator
        self.controller = replica.config.controller.id
        lease_ttl_s = replica.config.log.lease_ttl_s
        timing = Timing(0, agents.heartbeat_interval_s, agents.max_heartbeats_per_s, lease_ttl_s)
        self.links = Links(agents.max_links, timing)
        self.dispatcher = Dispatcher(replica, self.links)
        self.connectivity = ConnectivityRecorder(replica, self.links)
        self.enrollment = Enrollment(
            agents.enrollment == "open",
            TokenBucket(ENROLLMENTS_PER_S, ENROLLMENTS_BURST, time.monotonic()),
            replica.state,
            lambda: is_bound(replica, OPERATE),
        )
        self.admission = Admission(self.links, agents.reconnect_limit_per_s, agents.arrivals_per_s)
        #: Slots for the replays of large backlogs, given in the order of requests.
        self.replay_slots = asyncio.Semaphore(agents.max_replays)
        self.suspended_replays = SuspendedReplays()
        self.suspended_fragments = SuspendedFragments(MAX_FRAME_BYTES)
        self.replays = Replays()
        self.incidents = Incidents(time.monotonic())
        self.duplicate_agents = DuplicateAgents()
        self.verifier = Ed25519Verifier()
        self.budgets = Budgets(replica)
        self.report_pacer = report_pacer()
        self.attestation = AttestationScheduler(replica, self.links, self.verifier, self.budgets)
        self.drift_corrector = DriftCorrector(replica, self.links)
        self.trust_updates = TrustUpdates(self.links, authenticator)
        self.journal: Journal | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def is_serving(self) -> bool:
        """Returns whether agents are accepted: this replica is the leader and the service's `run` runs."""
        return self.journal is not None and self.replica.is_leader

    def reset(self) -> None:
        """Clears measurements and staged backlogs of an earlier leadership."""
        self.suspended_replays.clear()
        self.replays.clear()
        for task in self._tasks:
            task.cancel()

    async def serving_journal(self) -> Journal:
        """Returns the journal of the leadership. Raises `ConnectionRejected`, with the leader's name if known."""
        journal = self.journal
        if journal is not None and self.is_serving:
            return journal
        leader = await self.replica.leader_hint.leader()
        raise ConnectionRejected(
            nodelink_pb2.LINK_END_NOT_LEADER,
            f"replica {self.replica.config.controller.replica} is not the leader of {self.controller}"
            + (f"; {leader} is" if leader else ""),
            leader_address=leader.rpartition("@")[2],
        )

    def fence(self, placement_epoch: int) -> nodelink_pb2.Fence:
        """Returns the fence for frames to a node."""
        return nodelink_pb2.Fence(
            placement_epoch=placement_epoch,
            controller=self.controller,
            incarnation=self.replica.incarnation,
            fencing_token=self.journal.fencing_token if self.journal is not None else 0,
        )

    def make_room(self, hello: nodelink_pb2.AgentHello, newcomer: Newcomer) -> None:
        """Makes room for a new link.

        Rejects a second agent of a node while the first one is alive, and any agent if the table is full. If the same
        run of the same agent connects again, the new link replaces the old one. The agent uses one stream at a time,
        directly or through a relay, so it has already left the old one.
        Raises `ConnectionRejected` if the limit of links is reached, or if another agent of the node is linked.
        """
        current, now_s = self.links.get(hello.node), newcomer.at_s
        if current is not None:
            same_run = (current.run, current.source) == (hello.run, hello.source)
            if self.links.is_alive(current, now_s) and not same_run:
                current.challenger = newcomer
                # If its host has restarted, this frame makes the old connection break, long before it is silent.
                current.retime(self.links.timing, now_s)
                wait_s = current.allowed_silence_s - (now_s - current.heard_s)
                wait_s = min(wait_s, replace(self.links.timing, nodes=0).node_silence_s)
                raise ConnectionRejected(
                    nodelink_pb2.LINK_END_DUPLICATE,
                    f"an agent of {hello.node} is linked already (last heard {now_s - current.heard_s:.1f} s ago); "
                    "stop the other, or wait until it is silent",
                    max(1.0, wait_s),
                )
            if same_run:
                path = f"relay {newcomer.relay}" if newcomer.relay else "a stream of its own"
                message = f"{current.node} comes through {path} now"
                current.end(
                    nodelink_pb2.LINK_END_HANDED_OVER, "handed_over", message, is_transition=False
                )
            else:
                message = "another link of this node has taken over"
                current.end(
                    nodelink_pb2.LINK_END_DUPLICATE, "replaced", message, is_transition=False
                )
            current.hand_over()
            self.suspended_fragments.suspend(current.node, current.flow.reassembler)
            self.links.remove(current)
            self.dispatcher.link_closed(current)
            self.connectivity.unlinked(current.node, Disconnect("connection_lost", message))
            self.attestation.link_closed(current)
        self.check_room(hello.node)

    def check_room(self, node: str) -> None:
        """Raises `ConnectionRejected` if a link of this node would exceed the limit of links."""
        if self.links.is_full and self.links.get(node) is None:
            raise ConnectionRejected(
                nodelink_pb2.LINK_END_UNSPECIFIED,
                f"{len(self.links)} nodes are linked, as many as this controller may hold (agents.max_links)",
                BUSY_RETRY_S,
            )

    async def record_duplicate_agent(self, link: Link, journal: Journal) -> None:
        """Records that two agents run: the linked one is alive after another with the same key was rejected."""
        other, link.challenger = link.challenger, None
        if other is None:
            return
        incident = reconnect_pb2.ReconnectIncident(
            kind=reconnect_pb2.INCIDENT_KIND_DUPLICATE_AGENT,
            evidence=f"an agent that calls from {other.peer} was refused while the linked one, from {link.peer}, is "
            "alive: the state directory was copied, or one host runs the agent twice",
            source=other.peer,
            relay=other.relay,
            linked_source=link.peer,
            certificate=other.certificate,
        )
        await self.record_incident(link.domain, link.node, incident, journal)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs work that must continue when its link ends. It is cancelled when the leadership ends."""
        task = spawn(work, on_failure=None)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def record_incident(
        self, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident, journal: Journal
    ) -> None:
        """Records an incident, within the rate limit."""
        if await self.incidents.record(journal, domain, node, incident, time.monotonic()):
            fields = {"node": node, "cause": incident.evidence}
            _log.warning("node reconnect incident", extra=fields)

    async def record_caller_incident(
        self, caller: Identity, incident: reconnect_pb2.ReconnectIncident, journal: Journal
    ) -> None:
        """Records an incident of the caller's own node. If no node here is the caller's, it is only audited."""
        facts = self.replica.state
        home = home_of(facts, f"nodes/{caller.name}")
        if (
            home is not None
            and caller.kind in (Kind.NODE, Kind.RELAY)
            and self.reaches(caller, home.domain)
            and delivering_controller(facts.authority, home.domain) == self.controller
        ):
            await self.record_incident(home.domain, caller.name, incident, journal)
        else:
            await self.incidents.audit(journal, caller, incident, time.monotonic())

    def reaches(self, identity: Identity, domain: str) -> bool:
        """Returns whether an identity belongs to this domain or to a domain above it."""
        authority = self.replica.state.authority
        return domain == identity.domain or authority.is_within(domain, identity.domain)
