"""The domain tree, and the history of each domain's sync lag and node counts."""

from controller.features.domains.api import DomainMethods
from controller.features.domains.config_mismatches import ConfigMismatchReporter
from controller.features.domains.governance import DomainGovernance
from controller.features.domains.lag_api import DomainLags
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.name_collisions import NameCollisionReconciler
from controller.features.domains.node_counts import NodeCountRecorder
from controller.features.domains.registration import ChildRegistration
from controller.rpc.graph_sources import DomainSource
from controller.rpc.host import Host
from souverix.v1 import domain_pb2


def install(host: Host) -> None:
    """Registers the domain service, and the background tasks that record each domain's history."""
    replica, peers = host.replica, host.links.peers
    lags, counts = LagRecorder(replica, peers), NodeCountRecorder(replica)
    host.run_on_leader(lags, needs_signing_key=False)
    host.run_on_leader(counts, needs_signing_key=False)
    host.run_on_leader(NameCollisionReconciler(replica))
    host.run_always(ConfigMismatchReporter(replica))
    domains = DomainMethods(replica, peers, lags, counts, host.pending_changes, host.links.grants)
    host.provide(DomainSource(domains.create_reader))
    registration = ChildRegistration(replica, host.links.grants)
    host.serve(domain_pb2, domains, DomainGovernance(replica), registration, DomainLags(replica, lags))
