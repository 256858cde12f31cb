"""Access control: RBAC role bindings, certificate revocation, and certificate reloading and monitoring."""

from functools import partial

from controller.features.access.api import AccessChecks, RoleBindingMethods
from controller.features.access.ca_key import CaKeyMonitor
from controller.features.access.certificates import CertificateReloader
from controller.features.access.former_operators import FormerOperatorCommands, FormerOperatorJobs
from controller.features.access.monitoring import CertificateExpiry, RevokedCallerMonitor
from controller.features.access.oidc_audiences import AudiencePublisher
from controller.features.access.revocation_api import RevocationService
from controller.features.access.revoked_writes import RevokedWritesMonitor
from controller.fleet.attention.signals import CaKeySignal, CertificateSignal, RevokedUserWrites, UnknownCaCaller
from controller.fleet.revocation.entries import RevokedCaller
from controller.pki.certificate_inventory import CertificateInventory
from controller.pki.renewal import ControllerCertificateRenewer
from controller.replica.children import get_child_controllers
from controller.rpc.host import Host
from souverix.v1 import access_pb2, revocation_pb2


def install(host: Host) -> None:
    """Registers the access and revocation services. With TLS, also reloads, renews and monitors certificates."""
    replica, config, authenticator = host.replica, host.config, host.authenticator
    host.serve(access_pb2, RoleBindingMethods(replica), AccessChecks(replica))
    host.serve(revocation_pb2, RevocationService(replica))
    host.run_on_leader(FormerOperatorCommands(replica))
    host.run_on_leader(FormerOperatorJobs(replica))
    if authenticator is None:
        return
    host.run_on_leader(AudiencePublisher(replica))
    revoked_writes = RevokedWritesMonitor(replica)
    host.run_on_leader(revoked_writes)
    host.signals.provide(RevokedUserWrites, revoked_writes.signals)
    addresses = [address for address in (config.listen.address, config.listen.user_address) if address]
    reloader = CertificateReloader(authenticator, replica.changes, addresses)
    host.run_always(reloader)
    if host.issuer is not None:
        key_monitor = CaKeyMonitor(host.issuer, authenticator.credentials)
        host.run_always(key_monitor)
        host.signals.provide(CaKeySignal, key_monitor.signals)
    renewal = None
    if host.issuer is not None and config.tls is not None and not config.tls.is_renewed_externally:
        renewal = ControllerCertificateRenewer(
            host.issuer, authenticator.credentials, replica.keys, reloader.request_reload
        )
        host.run_always(renewal)
    children = partial(get_child_controllers, config, host.replica.state)
    certificates = CertificateInventory(config, authenticator, renewal, children).current
    host.signals.provide(CertificateSignal, certificates)
    host.add_gauges(CertificateExpiry(certificates).gauges)
    monitor = RevokedCallerMonitor(replica.steady_clock.now_ms)
    authenticator.on_rejection.append(monitor.record)
    host.signals.provide(RevokedCaller, monitor.callers.recent)
    host.signals.provide(UnknownCaCaller, monitor.list_unknown_ca_callers)
