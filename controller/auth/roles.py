"""RBAC roles and their hierarchy."""

from controller.fleet.skew.enums import OpenEnum
from federation.fields.roles import includes_role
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
        """Returns whether this role has all permissions of `other`."""
        return includes_role(self, other)

    @property
    def label(self) -> str:
        """The user-facing role name, such as "domain-admin"."""
        return self.name.lower().replace("_", "-")


#: Roles that bindings can grant.
BINDABLE_ROLES = tuple(role for role in Role if role is not Role.ANYBODY)
