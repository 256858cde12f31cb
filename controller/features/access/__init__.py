"""Who may do what: role bindings, revocations, and the certificates of this replica and its callers."""

from __future__ import annotations

from pathlib import Path

from controller.features.access.api import AccessChecks, RoleBindingMethods
from controller.features.access.certificates import CertificateReloader
from controller.features.access.monitoring import (
    EXPIRY_CHECK_INTERVAL_S,
    CertificateExpiry,
    RevokedCallerMonitor,
)
from controller.features.access.revocation_api import RevocationService
from controller.pki.held_certificates import HeldCertificates
from controller.pki.own_renewal import OwnRenewal
from controller.rpc.host import Host
from souverix.v1 import access_pb2, revocation_pb2


def install(host: Host) -> None:
    """Serves role bindings and revocations. With TLS, also reloads, renews and watches certificates."""
    replica, config, authenticator = host.replica, host.config, host.authenticator
    host.serve(access_pb2, RoleBindingMethods(replica), AccessChecks(replica))
    host.serve(revocation_pb2, RevocationService(replica))
    if authenticator is None:
        return
    addresses = [each for each in (config.listen.address, config.listen.people_address) if each]
    host.run_always(CertificateReloader(authenticator, replica.changes, addresses))
    renewal = None
    if host.issuer is not None and config.tls is not None and config.tls.directory:
        renewal = OwnRenewal(host.issuer, authenticator.held, Path(config.tls.directory))
        host.run_always(renewal)
    expiry = CertificateExpiry(
        HeldCertificates(config, authenticator, renewal).look, config.attention
    )
    host.add_conditions(expiry.conditions, EXPIRY_CHECK_INTERVAL_S)
    host.add_gauges(expiry.gauges)
    revoked_callers = RevokedCallerMonitor(replica.steady_clock.now_ms, config.controller.domain)
    authenticator.on_refusal.append(revoked_callers.record)
    host.add_conditions(revoked_callers.conditions)
