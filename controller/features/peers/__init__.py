"""This controller's federation membership: bootstrap, sync sessions, bundles and signing keys."""

from controller.features.domains.lag_recorder import LagRecorder
from controller.features.peers.api import ControllerService
from controller.features.peers.bootstrap import Bootstrap
from controller.features.peers.bundles import BundleMethods
from controller.features.peers.child_mismatches import ChildMismatchRecorder
from controller.features.peers.controller_list import ControllerList
from controller.features.peers.event_log.api import EventLogMethods
from controller.features.peers.key_change import KeyChangeReconciler
from controller.features.peers.peer_links import PeerLinkRecorder
from controller.features.peers.pruned_values import PrunedValueReconciler
from controller.features.peers.reconciler import FederationReconciler
from controller.features.peers.recovery import MembershipConfirmation, RecoveryReconciler
from controller.features.peers.signing_keys import SigningKeyService
from controller.features.peers.unapplied_batches import UnappliedBatchMethods
from controller.features.peers.verification import VerificationMethods
from controller.fleet.attention.signals import RejectedGrant, RetirementNotice, StateMismatch, UnknownToParent
from controller.pki.credentials import load_bundle_key
from controller.replica.recovery import StreamRecovery
from controller.replica.tree_position import PositionRecorder
from controller.rpc.host import Host
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY
from controller.sync.dialer import ParentDialer
from controller.sync.service import SyncService
from federation.sync.grants import Grant
from souverix.internal.v1 import sync_pb2_grpc
from souverix.v1 import controller_pb2, signing_key_pb2


def install(host: Host) -> None:
    """Sets up sync with the parent and child controllers. Raises `ConfigError` if the bundle key is unusable."""
    replica, links = host.replica, host.links
    host.run_on_leader(Bootstrap(replica))
    _install_sync(host)
    host.run_always(PositionRecorder(host.config, replica.state, replica.changes, replica.wait_until_replayed))
    host.run_on_leader(KeyChangeReconciler(replica), needs_signing_key=False)
    host.run_on_leader(FederationReconciler(replica, links.get_latest_clock_ms))
    host.run_on_leader(RecoveryReconciler(replica))
    host.run_on_leader(PrunedValueReconciler(replica))
    host.run_on_leader(PeerLinkRecorder(replica, links))
    if host.config.parent is not None:
        host.run_on_leader(ChildMismatchRecorder(replica, links.verifier))
    directory = host.config.controller.data_dir / BUNDLES_DIRECTORY
    key = load_bundle_key(host.config.trust.bundle_key)
    bundles = BundleMethods(
        replica,
        links,
        host.blobs,
        host.payloads,
        host.find_payload,
        host.ledger_handover,
        host.node_links.link_manager.gauges,
        directory,
        key,
    )
    host.run_on_leader(host.ledger_handover)
    controllers = ControllerService(
        replica, links, bundles.ledger, host.pending_changes, host.payloads, lambda: len(host.node_links.links)
    )
    controller_list = ControllerList(replica, links, lambda: host.get(LagRecorder).measure())
    host.serve(
        controller_pb2,
        controllers,
        controller_list,
        bundles,
        EventLogMethods(replica),
        UnappliedBatchMethods(replica),
        MembershipConfirmation(replica, links),
        VerificationMethods(replica, links),
    )
    host.serve(signing_key_pb2, SigningKeyService(replica))


def _install_sync(host: Host) -> None:
    replica, links = host.replica, host.links
    if host.config.parent is not None:
        dialer = ParentDialer(replica, links, host.config.parent)
        host.run_on_leader(dialer, needs_signing_key=False)
        host.signals.provide(RetirementNotice, dialer.retirement_notices)
        host.signals.provide(UnknownToParent, dialer.rejections)
        host.run_on_leader(links.parent_addresses, needs_signing_key=False)
    host.before_serving(links.grants.load)
    host.signals.provide(Grant, lambda: links.grants.pending().values())
    host.signals.provide(RejectedGrant, links.grants.rejected.values)
    sync = SyncService(replica, links)
    host.listeners.add_streams(sync_pb2_grpc.add_SyncServiceServicer_to_server, sync)
    host.run_on_leader(sync, needs_signing_key=False)
    host.on_stop(sync.stop)
    host.run_on_leader(links.budgets)
    host.run_on_leader(links.verifier, needs_signing_key=False)
    host.signals.provide(StateMismatch, links.verifier.list_mismatches)
    replica.follow_parent(links.get_parent_clock_ms, StreamRecovery(links.parent_has_returned_streams).is_complete)
