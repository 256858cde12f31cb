"""RBAC roles and their hierarchy."""

from controller.fleet.skew.enums import OpenEnum
from souverix.v1 import options_pb2


class Role(OpenEnum):
    """A user role. `ANYBODY` requires no role binding. The numbers are not ranks, so compare with `includes`."""

    ANYBODY = 0
    #: Has read-only access.
    VIEWER = options_pb2.ROLE_VIEWER
    #: Has read-only access that includes the audit log.
    AUDITOR = options_pb2.ROLE_AUDITOR
    #: May operate nodes: set their desired state, send commands, move them, and handle attention items.
    OPERATOR = options_pb2.ROLE_OPERATOR
    #: May administer a domain's policies, child domains and members.
    DOMAIN_ADMIN = options_pb2.ROLE_DOMAIN_ADMIN
    #: May administer the whole federation.
    FLEET_ADMIN = options_pb2.ROLE_FLEET_ADMIN
    #: May read node logs.
    LOG_READER = options_pb2.ROLE_LOG_READER
    #: May connect to node ports.
    PORT_FORWARDER = options_pb2.ROLE_PORT_FORWARDER

    def includes(self, other: Role) -> bool:
        """Returns whether this role has all permissions of `other`.

        The roles from viewer to fleet-admin form a hierarchy. The remaining roles are independent.
        """
        if self in _HIERARCHY and other in _HIERARCHY:
            return _HIERARCHY.index(self) >= _HIERARCHY.index(other)
        return other in (self, Role.ANYBODY)

    @property
    def label(self) -> str:
        """The user-facing role name, such as "domain-admin"."""
        return self.name.lower().replace("_", "-")


_HIERARCHY = (Role.VIEWER, Role.AUDITOR, Role.OPERATOR, Role.DOMAIN_ADMIN, Role.FLEET_ADMIN)

#: Roles that bindings can grant.
BINDABLE_ROLES = tuple(role for role in Role if role is not Role.ANYBODY)
