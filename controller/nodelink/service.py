"""The `NodeLinkService` gRPC service. Each agent stream is handled by an `AgentSession`."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import closing
from typing import Any

from controller.auth.client_identity import CertificateAuthenticator
from controller.content.blobs import BlobStore
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.state_view import exists, find_node_placement
from controller.nodelink.incidents import is_isolated
from controller.nodelink.link import NOT_LEADER_MESSAGE, Link
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.session.agent_session import AgentSession
from controller.nodelink.session_states import SessionState, SessionTrigger
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import SlicedScan
from federation.events.aspects import EXISTENCE, LIFECYCLE, PLACEMENT, TPM_BINDING
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc

Request = nodelink_pb2.ConnectRequest
Response = nodelink_pb2.ConnectResponse


class NodeLinkService(nodelink_pb2_grpc.NodeLinkServiceServicer):
    """Serves agent streams while `run` is active."""

    def __init__(
        self, replica: Replica, blobs: BlobStore, authenticator: CertificateAuthenticator | None = None
    ) -> None:
        """Creates the service. If `authenticator` is set, every agent key must be bound to its node certificate."""
        self._replica = replica
        self.link_manager = LinkManager(replica, blobs, authenticator)
        self.links = self.link_manager.links
        if authenticator is not None:
            scan = SlicedScan(self._recheck_relayed_certificate)
            authenticator.on_recheck.append(lambda: scan.add(link for link in self.links if link.relayed_certificate))

    async def run(self, journal: Journal) -> None:
        """Serves agents until the leadership term ends, and then closes all links."""
        link_manager = self.link_manager
        link_manager.reset()
        link_manager.journal = journal
        try:
            with self._replica.changes.listen(self._on_commit):
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(link_manager.dispatcher.run(journal))
                    tasks.create_task(link_manager.connectivity.run(journal))
                    tasks.create_task(link_manager.attestation.run(journal))
                    tasks.create_task(link_manager.desired_state_sender.run(journal))
                    tasks.create_task(link_manager.restore_holds.run(journal))
                    tasks.create_task(link_manager.gauges.run(journal))
                    tasks.create_task(link_manager.trust_updates.run())
                    tasks.create_task(link_manager.fence_guard.run(journal))
                    tasks.create_task(self._sweep(journal))
        finally:
            link_manager.journal = None
            self.links.close_all(nodelink_pb2.LINK_END_NOT_LEADER, "leader_lost", NOT_LEADER_MESSAGE)

    def stop(self) -> None:
        """Closes all links for process shutdown."""
        self.link_manager.journal = None
        self.links.close_all(nodelink_pb2.LINK_END_SHUTDOWN, "controller_stopped", "the controller is shutting down")

    async def Connect(  # noqa: N802 name defined by the gRPC service
        self, request_iterator: AsyncIterator[Request], context: Any
    ) -> AsyncGenerator[Response]:
        """Serves one agent's stream."""
        session = AgentSession(self.link_manager, request_iterator, context.peer())
        # Avoid `context.add_done_callback`, which creates a reference cycle inside gRPC.
        with closing(session):
            async for frame in session.frames():
                yield frame

    # Link maintenance.

    async def _sweep(self, journal: Journal) -> None:
        while True:
            self.links.sweep(time.monotonic())
            self.links.send_timing_updates(time.monotonic())
            self._close_expired_links()
            await self.link_manager.check_contested_links(journal)
            await asyncio.sleep(self._replica.config.agents.heartbeat_interval_s)

    def _close_expired_links(self) -> None:
        """Closes relayed links whose node certificate has expired. Direct links are closed along with their RPC."""
        authenticator = self.link_manager.authenticator
        if authenticator is None:
            return
        for link in self.links.take_expired(authenticator.now()):
            _close_for_invalid_certificate(link, "the certificate has expired")

    def _recheck_relayed_certificate(self, link: Link) -> None:
        """Closes a relayed link if its node certificate is no longer valid. Direct links close along with their RPC."""
        authenticator, client = self.link_manager.authenticator, link.relayed_certificate
        if authenticator and client and (cause := authenticator.rejection_reason(client)):
            _close_for_invalid_certificate(link, cause)

    @listens_to(Topic.AUTHORITY_CHANGES, TPM_BINDING, PLACEMENT, EXISTENCE, LIFECYCLE)
    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        """Closes the links of nodes that a commit has moved, deleted, re-keyed or assigned to another controller."""
        for binding in applied_commit.select_keys(TPM_BINDING):
            if (link := self.links.get(binding.subject.partition("/")[2])) is not None:
                self._recheck_relayed_certificate(link)
        authority_table = self._replica.state.authority
        if applied_commit.authority_changed:
            lost_domains = {
                domain
                for domain in {link.domain for link in self.links}
                if delivering_controller(authority_table, domain) != self.link_manager.controller
            }
            self.links.close_all(
                nodelink_pb2.LINK_END_MOVED,
                "moved",
                "the node's domain is now served by another controller",
                lambda link: link.domain in lost_domains,
            )
            self.links.close_all(
                nodelink_pb2.LINK_END_UNKNOWN_NODE,
                "deleted",
                "the node's domain is retired",
                lambda link: link.domain in authority_table.retired,
            )
        for key in applied_commit.select_keys(PLACEMENT, EXISTENCE, LIFECYCLE):
            link = self.links.get(key.subject.removeprefix("nodes/"))
            if link is None or not key.subject.startswith("nodes/"):
                continue
            if key.aspect == LIFECYCLE:
                self._on_lifecycle_change(link)
                continue
            placement = find_node_placement(self._replica.state, key.subject)
            if placement is None or placement.domain != link.domain or placement.epoch != link.fence.placement_epoch:
                new_domain = placement.domain if placement else "(unknown)"
                link.close(nodelink_pb2.LINK_END_MOVED, "moved", f"node {link.node} has moved to domain {new_domain}")
            elif not exists(self._replica.state, placement.domain, key.subject):
                message = f"node {link.node} was deleted"
                link.close(nodelink_pb2.LINK_END_UNKNOWN_NODE, "deleted", message)

    def _on_lifecycle_change(self, link: Link) -> None:
        """Closes the link of a node released from quarantine, so that the node reconnects and replays its backlog."""
        session = link.session
        if session.state is not SessionState.QUARANTINED:
            return
        if not is_isolated(self._replica.state, link.domain, link.node):
            session.transition(SessionTrigger.RELEASED)
            message = f"node {link.node} was released from quarantine and must reconnect"
            link.close(nodelink_pb2.LINK_END_RELEASED, "released", message, is_transition=False)


def _close_for_invalid_certificate(link: Link, cause: str) -> None:
    message = f"the certificate of node {link.node} is no longer valid: {cause}"
    link.close(nodelink_pb2.LINK_END_IDENTITY, "certificate_invalid", message)
