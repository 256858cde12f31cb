"""Phased rotation of domain CAs and the root CA."""

from controller.features.rotation.api import RotationService
from controller.features.rotation.follower import TrustFollower
from controller.features.rotation.reconciler import RotationReconciler
from controller.features.rotation.stragglers import StragglerSearch
from controller.features.rotation.successors import CompromisePropagator
from controller.features.rotation.users import UserTracker
from controller.rpc.host import Host
from souverix.v1 import rotation_pb2


def install(host: Host) -> None:
    """Registers the rotation service. With TLS, also starts the tasks that carry out rotations on this controller."""
    replica, authenticator = host.replica, host.authenticator
    users = UserTracker(replica)
    host.serve(rotation_pb2, RotationService(replica, host.links, authenticator, users))
    host.run_on_leader(CompromisePropagator(replica))
    if authenticator is None:
        return
    authenticator.checks.append(users.record_client)
    host.run_on_leader(users, needs_signing_key=False)
    host.run_always(TrustFollower(replica, authenticator))
    search = StragglerSearch(replica, authenticator, host.issuer, host.node_links.links, users)
    host.run_on_leader(RotationReconciler(replica, host.issuer, search))
