"""Replaces certificate authorities and the root of certificates, in phases."""

from __future__ import annotations

from controller.features.rotation.api import RotationService
from controller.features.rotation.follower import TrustFollower
from controller.features.rotation.people import People
from controller.features.rotation.reconciler import RotationReconciler
from controller.features.rotation.stragglers import StragglerSearch
from controller.features.rotation.successors import TheftsAfterMoves
from controller.rpc.host import Host
from souverix.v1 import rotation_pb2


def install(host: Host) -> None:
    """Serves rotations. With TLS, also does this controller's part in them."""
    replica, authenticator = host.replica, host.authenticator
    people = People(replica)
    host.serve(rotation_pb2, RotationService(replica, host.links, authenticator, people))
    host.run_on_leader(TheftsAfterMoves(replica))
    if authenticator is None:
        return
    authenticator.checks.append(people.note)
    host.run_on_leader(people, needs_signing_key=False)
    host.run_always(TrustFollower(replica, authenticator))
    search = StragglerSearch(replica, authenticator, host.issuer, host.node_links.links, people)
    host.run_on_leader(RotationReconciler(replica, host.issuer, search))
