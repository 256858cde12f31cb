"""Enrollment of nodes, child controllers, replicas and users, and certificate renewal."""

from controller.features.backup.builder import BackupSources
from controller.features.enrollment.api import EnrollmentMethods, JoinTokenMethods, LazyEnrollmentIndex
from controller.features.enrollment.children import ChildJoinHandler
from controller.features.enrollment.issued_users import IssuedUserAudit
from controller.features.enrollment.join import JoinService
from controller.features.enrollment.listener import EnrollmentListener
from controller.features.enrollment.renewal import CertificateRenewals, RenewalService, UserRenewal
from controller.features.enrollment.replicas import ReplicaJoinHandler
from controller.features.enrollment.token_reconciler import JoinTokenReconciler
from controller.features.enrollment.tpms import TpmEnrollments
from controller.features.enrollment.users import UserJoinHandler
from controller.rpc.host import Host
from souverix.agent.v1 import renewal_pb2
from souverix.v1 import enrollment_pb2


def install(host: Host) -> None:
    """Registers the enrollment and renewal services, and opens the enrollment listener if it is configured."""
    replica, issuer, authenticator = host.replica, host.issuer, host.authenticator
    enrollment_index = LazyEnrollmentIndex(replica)
    host.on_stop(enrollment_index.stop)
    renewals = None
    if issuer is not None and authenticator is not None:
        renewals = CertificateRenewals(replica, issuer, authenticator)
        host.run_on_leader(IssuedUserAudit(replica))
        host.run_on_leader(JoinTokenReconciler(replica))
        if host.config.listen.enrollment_address:
            children = ChildJoinHandler(replica, issuer, authenticator, host.links)
            users = UserJoinHandler(replica, issuer, authenticator)
            host.run_on_leader(users)
            sources = BackupSources(replica, host.blobs, host.payloads.store, host.config_file)
            replicas = ReplicaJoinHandler(sources, issuer, authenticator)
            tpms = TpmEnrollments(replica, issuer, authenticator, enrollment_index.get, host.node_links.links)
            join = JoinService(
                replica, issuer, authenticator, renewals, enrollment_index.get, children, users, replicas, tpms
            )
            listener = EnrollmentListener(replica, authenticator.credentials, join)
            host.run_always(listener)
            host.on_serving(listener.open)
            host.on_stop(listener.stop)
    tokens = JoinTokenMethods(replica, issuer, enrollment_index.get, host.links.grants)
    user_renewal = UserRenewal(replica, authenticator, renewals)
    enrollments = EnrollmentMethods(replica, issuer, enrollment_index.get)
    host.serve(enrollment_pb2, tokens, enrollments, user_renewal)
    renewal = RenewalService(host.config.controller.domain, issuer, authenticator, renewals)
    host.serve(renewal_pb2, renewal, machines_only=True)
