"""Creates all parts of a controller (log, replica, links, services, server) and connects them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import AsyncIterator, Coroutine, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import grpc
from grpc_channelz.v1 import channelz
from grpc_health.v1 import health
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc

from controller.auth.client_identity import CertificateAuthentication
from controller.auth.oidc import OidcAuthentication
from controller.auth.people import PeopleAuthentication
from controller.auth.revocation_check import RevocationCheck
from controller.config.sections import ConfigError, ControllerConfig
from controller.features.access.api import AccessChecks, RoleBindingMethods
from controller.features.access.certificates import CertificateReloader
from controller.features.access.revocation_api import RevocationService
from controller.features.access.trust_anchors import TrustAnchors
from controller.features.alerts.receivers import Receivers
from controller.features.attention.api import AttentionService
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.reconciler import MarkEnding
from controller.features.attestation.api import AttestationService
from controller.features.audit.api import AuditService
from controller.features.backup.api import BackupMethods
from controller.features.backup.making import BackupMaker, BackupSources
from controller.features.backup.schedule import BackupSchedule
from controller.features.commands.api import CommandService
from controller.features.conflicts.api import ConflictService
from controller.features.domains.api import DomainMethods
from controller.features.domains.availability_api import AvailabilityReports
from controller.features.domains.lag_api import DomainLags
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.name_clashes import NameClashes
from controller.features.domains.node_counts import NodeCountRecorder
from controller.features.domains.outage_recorder import OutageRecorder
from controller.features.enrollment.wiring import EnrollmentWiring
from controller.features.graph.api import GraphService
from controller.features.lifecycle.decommissioning import DecommissionReconciler
from controller.features.lifecycle.maintenance import MaintenanceExpiry
from controller.features.lifecycle.quarantine import QuarantineReconciler
from controller.features.lifecycle.reconciler import LifecycleReconciler
from controller.features.metrics.gauges import Gauges
from controller.features.nodes.api import node_service
from controller.features.nodes.writes_after_moves import WritesAfterMoves
from controller.features.peers.api import ControllerService
from controller.features.peers.bootstrap import bootstrap
from controller.features.peers.bundles import BundleMethods
from controller.features.peers.key_rotation import KeyRotation
from controller.features.peers.peer_links import PeerLinkRecorder
from controller.features.peers.reconciler import FederationReconciler
from controller.features.peers.signing_keys import SigningKeyService
from controller.features.peers.unapplied_batches import UnappliedBatchMethods
from controller.features.policies.api import PolicyMethods
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.features.rollouts.reports import RolloutReports
from controller.features.supply.api import SupplyQueries
from controller.features.supply.artifacts import ArtifactMethods, SbomUploads, SupplyPolicyMethods
from controller.features.supply.content_owners import ContentOwners
from controller.features.supply.payloads import PayloadMethods
from controller.features.supply.sbom_index import LiveSboms
from controller.features.supply.verifier import ArtifactVerifier
from controller.nodelink.relay.service import RelayLinkService
from controller.nodelink.service import NodeLinkService
from controller.pki.credentials import load_bundle_key, load_signer, read_credentials, read_oidc
from controller.pki.held_certificates import HeldCertificates
from controller.replica.blobs import ValueStore
from controller.replica.compaction import Compaction
from controller.replica.configured_log import open_log
from controller.replica.journal import Journal, RebuildRequired
from controller.replica.recovery import Recovery
from controller.replica.replica import Replica
from controller.replica.retention import Retention
from controller.rpc.calls import CallInterceptor, RefusalAudit
from controller.rpc.current_reads import CurrentReads
from controller.rpc.health import HealthStatus
from controller.rpc.health_listener import HealthListener
from controller.rpc.listening import GenericRegistration, listen, new_server
from controller.rpc.reflection import DescribedPool
from controller.rpc.services import LocalCalls, Part, Services, names_in
from controller.scheduling.tasks import end
from controller.sync.dialer import Dialer
from controller.sync.links import Links
from controller.sync.payload_rights import PayloadRights
from controller.sync.payloads import PayloadsOfParent
from controller.sync.service import SyncService
from federation.rules.bounds import KnownInvalidations
from souverix.agent.v1 import (
    nodelink_pb2,
    nodelink_pb2_grpc,
    relay_pb2,
    relay_pb2_grpc,
    renewal_pb2,
)
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.payloads.files import PayloadStore
from souverix.payloads.limited_link import limited
from souverix.payloads.transfers import Payloads
from souverix.telemetry.port import Telemetry, TelemetryUnavailable
from souverix.telemetry.started import start
from souverix.trust.channels import ListenerTls
from souverix.trust.keys import EncryptionKey
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attention_pb2,
    attestation_pb2,
    audit_pb2,
    availability_pb2,
    backup_pb2,
    command_pb2,
    conflict_pb2,
    controller_pb2,
    domain_pb2,
    enrollment_pb2,
    graph_pb2,
    node_pb2,
    payload_pb2,
    policy_pb2,
    revocation_pb2,
    rollout_pb2,
    signing_key_pb2,
)

_log = logging.getLogger(__name__)

#: Service name in traces and metrics, unless another one is configured.
SERVICE_NAME = "souverix-controller"

#: Time in seconds that calls in progress get to finish when the process stops.
STOP_GRACE_S = 2.0


async def serve(config: ControllerConfig, file: Path | None = None) -> None:
    """Runs one replica until SIGTERM or SIGINT. `file` is its configuration file, for backups.

    Raises `ConfigError`, `LogError`, `StoreError`, `OSError`.
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    known_invalidations: KnownInvalidations | None = None
    while not stop.is_set():
        try:
            async with running(config, known_invalidations, file):
                await stop.wait()
                _log.info("stopping")
        except RebuildRequired as outdated:
            known_invalidations = outdated.known_invalidations
            body = asyncio.current_task()
            if body is not None:
                body.uncancel()


@contextlib.asynccontextmanager
async def running(
    config: ControllerConfig,
    known_invalidations: KnownInvalidations | None = None,
    file: Path | None = None,
) -> AsyncIterator[Replica]:
    """Runs a replica and its services while the block runs. Raises the error that ended the replica, if any.

    With `known_invalidations`, the replica rebuilds its state by replaying the log from the beginning.
    """
    signer = load_signer(config.trust.signing_key)
    credentials = read_credentials(config)
    oidc = read_oidc(config)
    started_telemetry = _start_telemetry(config)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, started_telemetry.stop)
        log = await stack.enter_async_context(open_log(config))
        links = Links()
        replica = Replica(
            config, log, signer, links, started_telemetry, credentials, known_invalidations
        )
        application = Application(
            config, replica, links, load_bundle_key(config.trust.bundle_key), oidc, file
        )
        budget_bytes = int(config.log.budget_mib * 1024 * 1024)
        # It can refuse its settings, so it is made before any task runs.
        retention = Retention(replica, log, config.history)
        life = asyncio.create_task(replica.run())
        work = [Compaction(replica, log, budget_bytes).run(), retention.run(), *application.work()]
        tasks = [life, *map(asyncio.create_task, work)]
        gauging = asyncio.create_task(application.gauge())
        body = asyncio.current_task()

        def end_body(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None and body is not None:
                body.cancel()

        for task in tasks:
            task.add_done_callback(end_body)
        try:
            yield replica
        except asyncio.CancelledError:
            for task in tasks:
                if task.done() and not task.cancelled() and task.exception() is not None:
                    task.result()
            raise
        finally:
            for task in tasks:
                task.remove_done_callback(end_body)
            await end(*tasks[1:], gauging)
            await application.stop()
            await end(life)


class Application:
    """The services of one replica, and the servers that offer them."""

    def __init__(
        self,
        config: ControllerConfig,
        replica: Replica,
        links: Links,
        bundle_key: EncryptionKey | None = None,
        oidc: OidcAuthentication | None = None,
        file: Path | None = None,
    ) -> None:
        self._bundle_key = bundle_key
        self._config = config
        self._replica = replica
        self._links = links
        self._refusals = refusals = RefusalAudit(replica)
        self._services = Services()
        self._local = LocalCalls(refusals, replica.gate, self._services)
        self.values = ValueStore(config.blob_directory)
        links.attach(replica, self.values, self._local)
        data_dir = config.controller.data_dir
        source, ask_parent = None, None
        if config.parent is not None:
            parent = PayloadsOfParent(replica, links, config.parent)
            source = limited(parent.fetch, config.uplink, data_dir)
            ask_parent = parent.owners
        store = PayloadStore(data_dir / "payloads", int(config.payloads.max_gib * 1024**3))
        self.payloads = Payloads(store, source)
        self.payload_rights = PayloadRights(replica, self.values.owners.uploaded, ask_parent)
        self._content_owners = ContentOwners(replica, self.values, store)
        self._new_backup = partial(BackupMaker, BackupSources(replica, self.values, store, file))
        self.sboms = LiveSboms(replica, self.values, data_dir / "sboms.sqlite")
        replica.add_duty(self.sboms.lineage.run)
        self.health = HealthStatus(replica.currency)
        self._checks = HealthListener(replica.currency, config.listen.health_address)
        self._held = replica.credentials
        bearers = CertificateAuthentication(self._held, replica.state) if self._held else None
        if bearers is not None:
            RevocationCheck(replica.revocations, replica.knocks).watch(bearers)
        self.bearers = bearers
        reads = CurrentReads(replica)
        self._server = new_server(
            CallInterceptor(refusals, replica.telemetry, bearers, gate=replica.gate, reads=reads)
        )
        self.oidc = oidc
        self._people_server: grpc.aio.Server | None = None
        if bearers is not None and config.listen.people_address:
            people = PeopleAuthentication(bearers, oidc, config.controller.domain)
            self._people_server = new_server(
                CallInterceptor(refusals, replica.telemetry, people, gate=replica.gate, reads=reads)
            )
        self.certificates: CertificateReloader | None = None
        if bearers is not None:
            addresses = [a for a in (config.listen.address, config.listen.people_address) if a]
            self.certificates = CertificateReloader(bearers, replica.changes, addresses)
        self._admin: grpc.aio.Server | None = None
        self.membership = EnrollmentWiring(config, replica, bearers)
        self._certificates_held = HeldCertificates(config, bearers, self.membership.own_renewal)
        self._sync = SyncService(replica, links)
        replica.steady_clock.parent_ms = self._parent_ms
        replica.steady_clock.knows_past = Recovery(self._parent_has_given_back).is_known
        replica.add_duty(self._prepare)
        if config.parent is not None:
            replica.add_duty(Dialer(replica, links, config.parent).run, patient=True)
        replica.add_duty(self._end_sessions_after, patient=True)
        replica.add_duty(KeyRotation(replica).run, patient=True)
        replica.add_duty(FederationReconciler(replica, links.latest_clock_ms).run)
        replica.add_duty(WritesAfterMoves(replica).run)
        replica.add_duty(NameClashes(replica).run)
        replica.add_duty(MaintenanceExpiry(replica).run)
        replica.add_duty(LifecycleReconciler(replica).run)
        replica.add_duty(QuarantineReconciler(replica).run)
        replica.add_duty(DecommissionReconciler(replica).run)
        replica.add_duty(RolloutReconciler(replica).run)
        replica.add_duty(PeerLinkRecorder(replica, links).run)
        replica.add_duty(links.budgets.run)
        replica.add_duty(OutageRecorder(replica).run)
        self._add_services()
        self._receivers = Receivers(replica, self.attention)

    def _parent_ms(self) -> int | None:
        parent = self._links.parent
        return parent.peer_clock_ms if parent is not None else None

    def _parent_has_given_back(self) -> bool | None:
        """Returns whether the parent has given back this controller's streams; None if it is not linked."""
        if self._config.parent is None:
            return True
        parent = self._links.parent
        return parent.session.has_given_back if parent is not None else None

    def work(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Yields what must run beside the replica. If one of these fails, the replica ends."""
        yield self.serve_when_replayed()
        if self._config.backup.directory:
            yield BackupSchedule(self._replica, self._new_backup).run()
        yield self.attention.run()
        yield self.sboms.run()
        for health_status in (self.health, self._checks.status, *self.membership.healths):
            yield health_status.follow()
        for each in (self.certificates, self.membership.own_renewal, self.oidc):
            if each is not None:
                yield each.run()

    async def gauge(self) -> None:
        """Updates the gauges until cancelled, if metrics are on."""
        if self._replica.telemetry.is_on:
            certificates, waits = self._certificates_held.look, self._receivers.waits_s
            links, nodes, queue = self._links, self._nodes.links, self.attention.queue
            await Gauges(self._replica, links, nodes, certificates, queue, waits).run()

    async def serve_when_replayed(self) -> None:
        """Starts to serve once the log is replayed: before that, answers would be incomplete. Raises `OSError`."""
        await self._checks.open()
        await self._replica.replayed()
        await self._content_owners.start()
        at = self._config.listen
        credentials = ListenerTls(self._held).credentials() if self._held else None
        await listen(self._server, "listen.address", at.address, credentials)
        if self._people_server is not None and self._held is not None:
            shown = ListenerTls(self._held, demand_certificates=False).credentials()
            await listen(self._people_server, "listen.people_address", at.people_address, shown)
        await self.health.begin()
        if at.admin_address:
            self._admin = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
            channelz.add_channelz_servicer(self._admin)
            await listen(self._admin, "listen.admin_address", at.admin_address)
        await self.membership.start()
        await self._checks.status.begin()
        _log.info("serving", extra={"address": at.address})

    async def stop(self) -> None:
        """Ends calls, sessions and the servers."""
        await self._sync.end_sessions(sync_pb2.GOODBYE_REASON_SHUTDOWN, "the controller stops")
        self._relays.stop()
        self._nodes.stop()
        await self.membership.stop(STOP_GRACE_S)
        await self.payloads.stop()
        await self.payload_rights.stop()
        await asyncio.gather(*(server.stop(STOP_GRACE_S) for server in self._servers))
        if self._admin is not None:
            await self._admin.stop(STOP_GRACE_S)
        await self._checks.stop()

    def _add_services(self) -> None:
        replica, peers, add = self._replica, self._links.peers, self._add
        nodes = NodeLinkService(replica, self.values, self.bearers)
        self._nodes, self._relays = nodes, RelayLinkService(nodes.link_manager)
        verifier = ArtifactVerifier(replica, self.values)
        replica.add_duty(verifier.run)
        self.attention = AttentionFeed(replica, peers, self._certificates_held.look)
        replica.add_duty(MarkEnding(replica, self.attention).run)
        directory = self._config.controller.data_dir / "bundles"
        stores = self.values, self.payloads
        bundles = BundleMethods(replica, self._links, *stores, directory, self._bundle_key)
        controllers = ControllerService(
            replica, self._links, bundles.ledger, self.payloads, lambda: len(nodes.links)
        )
        add(node_pb2, *node_service(replica, self.values, nodes.link_manager))
        lags = LagRecorder(replica, peers)
        replica.add_duty(lags.run, patient=True)
        counts = NodeCountRecorder(replica)
        replica.add_duty(counts.run, patient=True)
        add(domain_pb2, DomainMethods(replica, peers, lags, counts), DomainLags(replica, lags))
        add(payload_pb2, PayloadMethods(replica, self.payloads, self.payload_rights))
        add(backup_pb2, BackupMethods(replica, self._new_backup))
        add(policy_pb2, PolicyMethods(replica))
        add(rollout_pb2, RolloutMethods(replica), RolloutReports(replica))
        add(command_pb2, CommandService(replica))
        add(attention_pb2, AttentionService(replica, self.attention))
        add(conflict_pb2, ConflictService(replica))
        add(audit_pb2, AuditService(replica))
        add(availability_pb2, AvailabilityReports(replica))
        add(graph_pb2, GraphService(replica, peers))
        supply = SupplyQueries(replica, self.sboms), SupplyPolicyMethods(replica)
        add(
            artifact_pb2,
            *supply,
            ArtifactMethods(replica, verifier, self.values.owners.uploaded),
            SbomUploads(replica, self.values),
        )
        add(attestation_pb2, AttestationService(replica))
        add(access_pb2, RoleBindingMethods(replica), AccessChecks(replica))
        add(enrollment_pb2, *self.membership.enrollment)
        add(revocation_pb2, RevocationService(replica))
        add(signing_key_pb2, SigningKeyService(replica))
        add(controller_pb2, controllers, bundles, UnappliedBatchMethods(replica))
        self._services.add(renewal_pb2.DESCRIPTOR, self.membership.renewal, to=[self._server])
        machines: Any = GenericRegistration([self._server])
        sync_pb2_grpc.add_SyncServiceServicer_to_server(self._sync, machines)
        nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server(nodes, machines)
        relay_pb2_grpc.add_RelayLinkServiceServicer_to_server(self._relays, machines)
        streams = (sync_pb2, nodelink_pb2, relay_pb2)
        self.health.names += self._services.names
        self.health.names += [name for each in streams for name in names_in(each.DESCRIPTOR)]
        server: Any = GenericRegistration(self._servers)
        self.health.add_to(server)
        names = [*self.health.names, health.SERVICE_NAME, reflection.SERVICE_NAME]
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(  # type: ignore[no-untyped-call]
            reflection.aio.ReflectionServicer(names, pool=DescribedPool()), server
        )

    def _add(self, file: ModuleType, *parts: Part) -> None:
        """Adds the service of a file of the contract."""
        self._services.add(file.DESCRIPTOR, *parts, to=self._servers)

    @property
    def _servers(self) -> list[grpc.aio.Server]:
        """The servers for users. Nodes and controllers open their streams at the first one only."""
        return [each for each in (self._server, self._people_server) if each is not None]

    async def _prepare(self, journal: Journal) -> None:
        authorities = TrustAnchors(self._replica)
        await bootstrap(self._replica, journal, authorities)
        await authorities.run(journal)

    async def _end_sessions_after(self, journal: Journal) -> None:
        """Ends the sessions of child controllers with the mastership: their events can no longer be committed here."""
        try:
            await asyncio.Event().wait()
        finally:
            await self._sync.end_sessions(
                sync_pb2.GOODBYE_REASON_NOT_MASTER, "this replica ceased to be the master"
            )


def _start_telemetry(config: ControllerConfig) -> Telemetry:
    identity = config.controller
    resource = {
        "service.instance.id": f"{identity.id}/{identity.replica}",
        "souverix.controller": identity.id,
        "souverix.domain": identity.domain,
    }
    try:
        return start(config.telemetry, SERVICE_NAME, resource)
    except TelemetryUnavailable as error:
        raise ConfigError(str(error)) from error
