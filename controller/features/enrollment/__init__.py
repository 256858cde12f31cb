"""How machines, controllers and people join, and how machines renew their certificates."""

from __future__ import annotations

from controller.features.backup.making import BackupSources
from controller.features.enrollment.api import EnrollmentMethods, JoinTokenMethods
from controller.features.enrollment.children import ChildAdmission
from controller.features.enrollment.issued_users import IssuedUserAudit
from controller.features.enrollment.join import JoinService
from controller.features.enrollment.listener import EnrollmentListener
from controller.features.enrollment.renewal import Renewals, RenewalService
from controller.features.enrollment.replicas import ReplicaAdmission
from controller.features.enrollment.tpms import TpmEnrollments
from controller.features.enrollment.user_renewal import UserRenewal
from controller.features.enrollment.users import UserAdmission
from controller.features.enrollment.waiting import WaitingCounter
from controller.rpc.host import Host
from souverix.agent.v1 import renewal_pb2
from souverix.v1 import enrollment_pb2


def install(host: Host) -> None:
    """Serves join tokens, enrollments and renewals. Opens the enrollment listener, if one is configured."""
    replica, issuer, authenticator = host.replica, host.issuer, host.authenticator
    waiting = WaitingCounter(replica)
    host.on_stop(waiting.stop)
    renewals = None
    if issuer is not None and authenticator is not None:
        renewals = Renewals(replica, issuer, authenticator)
        host.run_on_leader(IssuedUserAudit(replica))
        if host.config.listen.enrollment_address:
            children = ChildAdmission(replica, issuer, authenticator, host.links)
            users = UserAdmission(replica, issuer, authenticator)
            host.run_on_leader(users)
            sources = BackupSources(replica, host.blobs, host.payloads.store, host.config_file)
            replicas = ReplicaAdmission(sources, issuer, authenticator)
            tpms = TpmEnrollments(
                replica, issuer, authenticator, waiting.get, host.node_links.links
            )
            join = JoinService(
                replica,
                issuer,
                authenticator,
                renewals,
                waiting.get,
                children,
                users,
                replicas,
                tpms,
            )
            listener = EnrollmentListener(replica, authenticator.credentials, join)
            host.run_always(listener)
            host.on_serving(listener.open)
            host.on_stop(listener.stop)
    tokens = JoinTokenMethods(replica, issuer, waiting.get, host.links.grants)
    user_renewal = UserRenewal(replica, authenticator, renewals)
    host.serve(enrollment_pb2, tokens, EnrollmentMethods(replica, issuer), user_renewal)
    renewal = RenewalService(host.config.controller.domain, issuer, authenticator, renewals)
    host.serve(renewal_pb2, renewal, machines_only=True)
