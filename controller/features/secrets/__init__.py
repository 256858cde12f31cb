"""Manages the encryption keys for domain secrets. The secrets are delivered by `controller.pki.secret_delivery`."""

from controller.features.secrets.api import SecretService
from controller.features.secrets.reconciler import SecretKeyReconciler
from controller.rpc.host import Host
from souverix.v1 import secret_pb2


def install(host: Host) -> None:
    """Registers the secret service, and the reconciler that creates, wraps and rotates domain keys."""
    reconciler = SecretKeyReconciler(host.replica)
    host.serve(secret_pb2, SecretService(host.replica, reconciler))
    host.run_on_leader(reconciler)
