"""RBAC roles and their hierarchy."""

from __future__ import annotations

import enum

from souverix.v1 import options_pb2


class Role(enum.IntEnum):
    """A user role. `ANYBODY` requires no role binding."""

    ANYBODY = 0
    #: Has read-only access.
    VIEWER = options_pb2.ROLE_VIEWER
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
        return other in (self, Role.ANYBODY) or other < self <= Role.FLEET_ADMIN

    @property
    def given_by(self) -> Role:
        """The role required to grant or revoke this role."""
        return self if self <= Role.FLEET_ADMIN else Role.DOMAIN_ADMIN

    @property
    def label(self) -> str:
        """The user-facing role name, such as "domain-admin"."""
        return self.name.lower().replace("_", "-")


#: Roles that bindings can grant.
BINDABLE_ROLES = tuple(role for role in Role if role is not Role.ANYBODY)
