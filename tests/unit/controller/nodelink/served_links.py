"""A controller with commands and node links on a real gRPC server over a real SQLite log."""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc

from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.revocation_check import RevocationCheck
from controller.config.sections import (
    AgentsSection,
    ConnectivitySection,
    ControllerConfig,
    ControllerSection,
    TrustSection,
)
from controller.features.access.monitoring import RevokedCallerMonitor
from controller.features.attestation.api import AttestationService
from controller.features.commands.api import CommandService
from controller.fleet.revocation.entries import RevokedCallers
from controller.nodelink.relay.service import RelayLinkService
from controller.nodelink.service import NodeLinkService
from controller.pki.signing import Ed25519Signer
from controller.replica.blobs import BlobStore
from controller.replica.replica import Replica
from controller.rpc.calls import CallInterceptor, RefusalAudit
from controller.rpc.services import Services
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import CERTIFICATE_AUTHORITY, GENESIS, LINK_STATE
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Key
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2_grpc, relay_pb2_grpc
from souverix.internal.v1 import facts_pb2
from souverix.trust.certificates import to_der
from souverix.trust.channels import ClientTls, ListenerTls, open_channel
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.identity import Kind, dns_name_of
from souverix.v1 import attestation_pb2, authority_pb2, command_pb2, domain_pb2, node_pb2
from tests.certificates import CertificateTree
from tests.federation_fixture import ROOT, genesis_of
from tests.unit.controller.api.served import ScriptedForwarder, node_service
from tests.unit.controller.gated_log import LeasedLog
from tools.lab.stubs import Stub
from tools.lab.waiting import until

CONTROLLER = "global-control"

#: Short, so that a lost connection is recorded soon.
CONNECTIVITY = ConnectivitySection(autonomous_after_s=0.05)


@dataclass
class Served:
    """A running controller and stubs that call it."""

    log: LeasedLog
    replica: Replica
    service: NodeLinkService
    relays: RelayLinkService
    stub: Stub
    channel: grpc.aio.Channel
    port: int
    #: None without TLS.
    authenticator: CertificateAuthenticator | None
    certificates: CertificateTree | None
    forwarder: ScriptedForwarder
    revoked_callers: RevokedCallers
    #: Channels of other users. They are closed at the end.
    opened: list[grpc.aio.Channel] = field(default_factory=list)

    def leaf(self, kind: Kind, name: str, domain: str = ROOT, **validity: Any) -> Credentials:
        """A certificate of the tree."""
        assert self.certificates is not None
        return self.certificates.leaf(domain, kind, name, **validity).read()

    def channel_as(self, shown: Credentials | None) -> grpc.aio.Channel:
        """Returns the operator's channel, or one with another certificate."""
        if shown is None:
            return self.channel
        self.opened.append(open_channel(self.address, (), client_tls(shown)))
        return self.opened[-1]

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def submit(self, decide: Callable[[Proposal], Any]) -> Any:
        return (await self.replica.journal().submit(decide)).value

    async def create_node(self, node: str, domain: str = ROOT, epoch: int = 1) -> None:
        def decide(proposal: Proposal) -> None:
            for aspect, body in (
                ("existence", facts_pb2.Existence(exists=True)),
                ("placement", facts_pb2.Placement(domain=domain, epoch=epoch)),
                ("node_spec", node_pb2.NodeSpec()),
            ):
                proposal.write(
                    domain, f"nodes/{node}", ASPECTS[aspect], body, principal="user:test"
                )

        await self.submit(decide)

    async def declare(self, domain: str, parent: str = ROOT, controller: str = "") -> None:
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=CONTROLLER,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
            controller=controller,
            public_key=Ed25519Signer.generate().public_key if controller else b"",
        )
        await self.submit(
            lambda proposal: declare_domain(
                lambda d, s, a, body: proposal.write(d, s, a, body, principal="user:test"),
                declaration,
                self.replica.state.authority.term_of(parent),
                time.time_ns() // 1_000_000,
            )
        )

    async def state_authority(self, domain: str) -> None:
        """Declares which authority of the tree issues the certificates of a domain."""
        assert self.certificates is not None
        known = to_der(self.certificates.authorities[domain].certificate)
        fact = facts_pb2.CertificateAuthority(domain=domain, certificates=[known])
        await self.submit(
            lambda proposal: proposal.write(
                domain, f"domains/{domain}", CERTIFICATE_AUTHORITY, fact, principal="user:test"
            )
        )

    def body(self, domain: str, subject: str, aspect: Aspect) -> Any:
        winner = self.replica.state.winner(Key(domain, subject, aspect))
        return winner.body() if winner is not None else None


def client_tls(shown: Credentials) -> ClientTls:
    """Returns the TLS settings of a member for a call to the root's controller."""
    return ClientTls.of(shown, dns_name_of((ROOT,), shown.identity.trust_domain))


_KEYS: dict[str, Ed25519Signer] = {}


def key_of(node: str) -> Ed25519Signer:
    """Returns the key of a node's agent. It is always the same."""
    return _KEYS.setdefault(node, Ed25519Signer.generate())


class Directory:
    """The files of one controller. If it is served again, it is the same controller with a new master. With
    `certificates` it uses TLS.
    """

    def __init__(
        self, path: Path, certificates: CertificateTree | None = None, **agents: Any
    ) -> None:
        self.path = path
        self.certificates = certificates
        #: Difference of the clock that is used to check certificates, in seconds.
        self.later = timedelta()
        self.signer = Ed25519Signer.generate()
        self.root_signer = Ed25519Signer.generate()
        self.agents = {"heartbeat_interval_s": 10.0, **agents}
        path.mkdir(parents=True, exist_ok=True)

    @contextlib.asynccontextmanager
    async def served(self, replica_name: str = "r1", *, wait: bool = True) -> AsyncIterator[Served]:
        """Serves a replica. `wait`: until it is master and has its bootstrap record."""
        config = ControllerConfig(
            ControllerSection(CONTROLLER, ROOT, self.path / replica_name, replica_name),
            TrustSection(self.path / "key.pem", self.root_signer.public_key.hex()),
            agents=AgentsSection(**self.agents),
            connectivity=CONNECTIVITY,
        )
        log = LeasedLog(self.path / "log.sqlite", str(uuid.uuid4()))
        forwarder = ScriptedForwarder()
        replica = Replica(config, log, self.signer, forwarder)
        blobs = BlobStore(self.path / "values")
        held = authenticator = None
        revoked = RevokedCallerMonitor(replica.steady_clock.now_ms)
        if self.certificates is not None:
            held = ReloadedCredentials(self.certificates.controller(ROOT))
            authenticator = CertificateAuthenticator(
                held, replica.state, lambda: utc_now() + self.later
            )
            authenticator.checks.append(RevocationCheck(replica.revocations).check)
            authenticator.on_refusal.append(revoked.record)
        service = NodeLinkService(replica, blobs, authenticator)
        relays = RelayLinkService(service.link_manager)
        replica.run_on_master(service.run)
        replica.run_on_master(relays.run)
        server = grpc.aio.server(
            interceptors=[CallInterceptor(RefusalAudit(replica), authenticator=authenticator)]
        )
        nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(service, server)
        relay_pb2_grpc.add_RelayLinkServiceServicer_to_server(relays, server)
        services = Services()
        services.add(command_pb2.DESCRIPTOR, CommandService(replica), to=[server])
        services.add(
            node_pb2.DESCRIPTOR, *node_service(replica, blobs, service.link_manager), to=[server]
        )
        services.add(attestation_pb2.DESCRIPTOR, AttestationService(replica), to=[server])
        port = (
            server.add_insecure_port("127.0.0.1:0")
            if held is None
            else server.add_secure_port("127.0.0.1:0", ListenerTls(held).credentials())
        )
        life = asyncio.create_task(replica.run())
        await server.start()
        operator = None
        if self.certificates is not None:
            operator = client_tls(self.certificates.leaf(ROOT, Kind.USER, "operator").read())
        channel = open_channel(f"127.0.0.1:{port}", (), operator)
        listening = contextlib.ExitStack()
        if authenticator is not None:
            listening.enter_context(replica.changes.listen(authenticator.note))
        controller = Served(
            log,
            replica,
            service,
            relays,
            Stub(channel),
            channel,
            port,
            authenticator,
            self.certificates,
            forwarder,
            revoked.callers,
        )
        try:
            if wait:
                await until(lambda: replica.is_master and service.link_manager.is_serving)
                await self._begin(controller)
            yield controller
        finally:
            relays.stop()
            service.stop()
            listening.close()
            for each in (channel, *controller.opened):
                await each.close()
            await server.stop(None)
            life.cancel()
            await asyncio.gather(life, return_exceptions=True)
            await log.close()

    async def _begin(self, controller: Served) -> None:
        if ROOT not in controller.replica.state.authority.records:
            genesis = genesis_of(self.root_signer, CONTROLLER, self.signer)
            await controller.submit(
                lambda proposal: proposal.write(
                    ROOT, f"domains/{ROOT}", GENESIS, genesis, principal="controller:test"
                )
            )


def link_state(controller: Served, node: str) -> Any:
    return controller.body(ROOT, f"nodes/{node}", LINK_STATE)


async def recorded_of(controller: Served, node: str) -> Any:
    return await until(lambda: link_state(controller, node))
