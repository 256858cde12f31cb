"""The keys for the secrets of whole domains. `controller.pki.secret_delivery` delivers the secrets."""

from __future__ import annotations

from controller.features.secrets.api import SecretService
from controller.features.secrets.reconciler import SecretKeyReconciler
from controller.rpc.host import Host
from souverix.v1 import secret_pb2


def install(host: Host) -> None:
    """Serves the keys, and makes, wraps and replaces them."""
    reconciler = SecretKeyReconciler(host.replica)
    host.serve(secret_pb2, SecretService(host.replica, reconciler))
    host.run_on_leader(reconciler)
