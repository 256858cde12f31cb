"""The feature host, which owns a replica's shared components and background tasks.

The host provides the core of every controller: the replica, authentication, listeners, agent and relay streams, and the
blob and payload stores. Each package in `controller/features/` extends it through its `install(host)` function.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Protocol

from controller.auth.bound_keys import check_tpm_client
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.oidc import OidcAuthenticator
from controller.auth.revocation_check import RevocationCheck
from controller.config.moves import read_moves
from controller.content.blobs import BlobStore
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.fleet.attention.signals import IncompleteBundle, ProviderKeysSignal, Signals, StrayAgent
from controller.fleet.supply.other_releases import find_delta_base_digests
from controller.nodelink.relay.service import RelayLinkService
from controller.nodelink.service import NodeLinkService
from controller.pki.issuing import load_issuer
from controller.replica.compaction import LogCompactor
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retention import ArchivePruner
from controller.rpc.calls import RejectionAudit
from controller.rpc.listeners import Listeners
from controller.rpc.services import LocalCalls, ServicePart
from controller.scheduling.tasks import cancel_and_wait, get_task_error
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, BundleLedger
from controller.sync.bundle.ledger_handover import LedgerHandover
from controller.sync.bundle.pending_changes import PendingChanges, get_peer_positions
from controller.sync.bundle.required_content import find_rollback_payloads
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from controller.sync.content.replicated_payloads import ReplicatedPayloads
from controller.sync.links import Links
from controller.sync.upstream_payloads import ParentPayloadClient
from controller.telemetry.catalogue import GaugeValue
from federation.rules.keys import KEY_UNKNOWN
from souverix.agent.v1 import nodelink_pb2_grpc, relay_pb2_grpc
from souverix.payloads.files import PayloadStore, run_disk_io
from souverix.payloads.limited_link import TrafficMeter, apply_link_limits, skip_metering

_log = logging.getLogger(__name__)


#: Installs a feature without starting it. Raises `ConfigError` if the feature's configuration is invalid.
Feature = Callable[["Host"], None]


class RunsOnLeader(Protocol):
    """A component that writes to the event log, such as a reconciler."""

    async def run(self, journal: Journal, /) -> None:
        """Runs until the replica loses leadership and cancels it."""


class RunsAlways(Protocol):
    """A component that runs on both the leader and the standbys."""

    async def run(self) -> None:
        """Runs until the replica stops and cancels it."""


class Host:
    """A replica and its installed features. The constructor raises `ConfigError` for an invalid configuration."""

    def __init__(
        self, replica: Replica, links: Links, oidc: OidcAuthenticator | None, config_file: Path | None
    ) -> None:
        self.replica = replica
        self.config = config = replica.config
        #: None if the configuration was not loaded from a file.
        self.config_file = config_file
        #: The sync sessions with other controllers.
        self.links = links
        #: Resolves to the error that stopped the replica.
        self.failure: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        #: The signals that features provide to the attention queue.
        self.signals = Signals()
        #: See `add_gauges`.
        self.gauge_readers: list[Callable[[], Iterable[GaugeValue]]] = []
        self._components: dict[type, Any] = {}
        self._background: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self._before_serving: list[Callable[[], Awaitable[None]]] = []
        self._on_serving: list[Callable[[], Awaitable[None]]] = []
        self._on_stop: list[Callable[[], Awaitable[None]]] = []
        self._replica_tasks: list[asyncio.Task[None]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._is_serving: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        #: None without TLS.
        self.authenticator = authenticator = _create_authenticator(replica)
        #: None without a certificate authority.
        self.issuer = load_issuer(config, authenticator, replica.keys.store)
        rejections = RejectionAudit(replica)
        self.listeners = Listeners(replica, rejections, authenticator, oidc)
        self.run_always(self.listeners)
        if oidc is not None:
            self.run_always(oidc)
            self.signals.provide(ProviderKeysSignal, oidc.signals)
        #: Executes the writes that other controllers forward.
        self.local_calls = LocalCalls(rejections, replica.authorizer, self.listeners.services)

        self.blobs = BlobStore(config.blob_directory)
        links.attach(replica, self.blobs, self.local_calls)
        #: `carry` charges tunnel traffic against the uplink's bandwidth limits.
        self.payloads, self.payload_rights, self.carry = _create_payload_components(replica, links, self.blobs)

        ledger = BundleLedger(config.controller.data_dir / BUNDLES_DIRECTORY)
        self.before_serving(lambda: asyncio.to_thread(ledger.load))
        replica.set_bundle_history(ledger.peer)
        links.get_peer_positions = lambda peer: get_peer_positions(replica.state, links, ledger, peer)
        self.signals.provide(IncompleteBundle, ledger.list_incomplete_bundles)
        #: Holds the record of the bundles exchanged with each peer.
        self.ledger_handover = LedgerHandover(replica, ledger)
        self.pending_changes = PendingChanges(replica, links, self.ledger_handover)

        self.node_links = NodeLinkService(replica, self.blobs, authenticator)
        self.signals.provide(StrayAgent, self.node_links.link_manager.list_stray_agents)
        self.relay_links = RelayLinkService(self.node_links.link_manager)
        self.listeners.add_streams(nodelink_pb2_grpc.add_NodeLinkServiceServicer_to_server, self.node_links)
        self.listeners.add_streams(relay_pb2_grpc.add_RelayLinkServiceServicer_to_server, self.relay_links)
        self.run_on_leader(self.node_links)
        self.run_always(self.node_links.link_manager.connectivity.last_observation)
        self.run_on_leader(self.relay_links)

        if isinstance(replica.log, ArchivedLog):
            self.run_always(LogCompactor(replica, replica.log, int(config.log.budget_mib * 1024**2)))
            self.run_always(ArchivePruner(replica, replica.log, config.history))

    async def find_payload(self, domain: str, digest: str) -> Path | None:
        """Returns a payload's path, or None if it is not stored or the domain may not read it."""
        if not await self.payload_rights.is_allowed([domain], digest):
            return None
        return await run_disk_io(self.payloads.store.file, digest)

    # Extension points for features.

    def serve(self, file: ModuleType, *parts: ServicePart, machines_only: bool = False) -> None:
        """Serves the gRPC service defined in the generated module `file`, with handlers from `parts`.

        With `machines_only`, the service is not exposed on `listen.user_address`. Raises `NotImplementedError` if a
        method has no handler.
        """
        self.listeners.add(file.DESCRIPTOR, *parts, machines_only=machines_only)
        self._components.update((type(part), part) for part in parts)

    def run_on_leader(self, component: RunsOnLeader, *, needs_signing_key: bool = True) -> None:
        """Runs a component whenever this replica is the leader (see `Replica.run_on_leader`)."""
        self.replica.run_on_leader(component.run, needs_signing_key=needs_signing_key)
        self._components[type(component)] = component

    def run_always(self, component: RunsAlways) -> None:
        """Runs a component from startup, even before log replay. If the component fails, the replica stops."""
        self._background.append(component.run)
        self._components[type(component)] = component

    def before_serving(self, prepare: Callable[[], Awaitable[None]]) -> None:
        """Awaits `prepare` after the log is replayed, and before the ports open."""
        self._before_serving.append(prepare)

    def on_serving(self, start: Callable[[], Awaitable[None]]) -> None:
        """Awaits `start` after the ports have opened, and before the replica reports that it is ready."""
        self._on_serving.append(start)

    def on_stop(self, stop: Callable[[], Awaitable[None]]) -> None:
        """Awaits `stop` before the ports close. The callback must tolerate an incomplete startup."""
        self._on_stop.append(stop)

    def add_gauges(self, read: Callable[[], Iterable[GaugeValue]]) -> None:
        """Registers a gauge callback, which is called periodically on the event loop if metrics are enabled."""
        self.gauge_readers.append(read)

    def provide(self, component: object) -> None:
        """Makes a component available to other features through `get`."""
        self._components[type(component)] = component

    def get[T](self, kind: type[T]) -> T:
        """Returns the installed component of type `kind`. Raises `LookupError` if there is none yet."""
        if kind not in self._components:
            raise LookupError(
                f"no {kind.__name__} is installed; move the feature that provides it earlier in the feature list"
            )
        component: T = self._components[kind]
        return component

    # Lifecycle.

    def start(self) -> None:
        """Starts the replica and the components. The ports open once the log is replayed."""
        self._replica_tasks = [asyncio.create_task(self.replica.run())]
        self._tasks = [asyncio.create_task(run()) for run in (self._open, *self._background)]
        for task in (*self._replica_tasks, *self._tasks):
            task.add_done_callback(self._record_failure)

    async def wait_until_serving(self) -> None:
        """Waits until the ports are open. If the replica has failed, raises its error."""
        outcomes: list[asyncio.Future[Any]] = [self._is_serving, self.failure]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if self.failure.done():
            raise self.failure.result()

    async def stop(self) -> None:
        """Stops the components and listeners. The replica stops last, because in-flight RPCs may still write."""
        await cancel_and_wait(*self._tasks)
        for stop in self._on_stop:
            await stop()
        self.relay_links.stop()
        self.node_links.stop()
        await self.payloads.stop()
        await self.payload_rights.stop()
        await self.listeners.stop()
        if self.links.parent is not None:
            # This controller may never start again, for example because its host is being replaced.
            await self.links.parent.drain_bulk_writes()
        await cancel_and_wait(*self._replica_tasks)

    async def _open(self) -> None:
        await self.listeners.report_alive()
        await self.replica.wait_until_replayed()  # Responses would be incomplete until then.
        for prepare in self._before_serving:
            await prepare()
        await self.listeners.open()
        for start in self._on_serving:
            await start()
        self.listeners.report_ready()
        _log.info("serving", extra={"address": self.config.listen.address})
        self._is_serving.set_result(None)

    def _record_failure(self, task: asyncio.Task[None]) -> None:
        error = get_task_error(task)
        if error is not None and not self.failure.done():
            self.failure.set_result(error)


def _create_authenticator(replica: Replica) -> CertificateAuthenticator | None:
    if replica.credentials is None:
        return None
    moves = read_moves(replica.config.controller.data_dir)
    authenticator = CertificateAuthenticator(
        replica.credentials, replica.state, moves=moves, awaits_own_grant=lambda: replica.signing_blocked == KEY_UNKNOWN
    )
    authenticator.checks.append(RevocationCheck(replica.revocations).check)
    authenticator.checks.append(partial(check_tpm_client, replica.state, replica.revocations))
    return authenticator


def _create_payload_components(
    replica: Replica, links: Links, blobs: BlobStore
) -> tuple[ReplicatedPayloads, PayloadAuthorizer, TrafficMeter]:
    """Creates the payload store, its authorizer, and the bandwidth limiter for tunnel traffic."""
    config, data_dir = replica.config, replica.config.controller.data_dir
    source, fetch_owners, find_delta = None, None, None
    throttle: TrafficMeter = skip_metering
    if config.parent is not None:
        parent = ParentPayloadClient(replica, links, config.parent)
        source, find_delta, throttle = apply_link_limits(parent.fetch, parent.find_delta, config.uplink, data_dir)
        fetch_owners = parent.query_owners
    store = PayloadStore(data_dir / "payloads", int(config.payloads.max_gib * 1024**3))

    def find_delta_bases(digest: str) -> set[str]:
        state = replica.state
        return find_delta_base_digests(state, state.authority.list_subtree(config.controller.domain), digest)

    payloads = ReplicatedPayloads(store, source, data_dir / "payload-changes", find_delta, find_delta_bases)
    payloads.rollback_payloads = lambda: find_rollback_payloads(replica.state, config.controller.domain)
    return payloads, PayloadAuthorizer(replica, blobs.owners.uploaded, fetch_owners), throttle
