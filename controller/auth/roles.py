"""The roles, in order."""

from __future__ import annotations

import enum

from souverix.v1 import options_pb2


class Role(enum.IntEnum):
    """Roles of people. `ANYBODY` needs no binding."""

    ANYBODY = 0
    #: May read.
    VIEWER = options_pb2.ROLE_VIEWER
    #: May run nodes: declare, command, move, and mark attention items.
    OPERATOR = options_pb2.ROLE_OPERATOR
    #: May decide how a domain is run: policies, child domains, members.
    DOMAIN_ADMIN = options_pb2.ROLE_DOMAIN_ADMIN
    #: May decide for the whole federation.
    FLEET_ADMIN = options_pb2.ROLE_FLEET_ADMIN
    #: May read the logs of nodes.
    LOG_READER = options_pb2.ROLE_LOG_READER
    #: May connect to the ports of nodes.
    PORT_FORWARDER = options_pb2.ROLE_PORT_FORWARDER

    def includes(self, other: Role) -> bool:
        """Up to fleet-admin, each role includes those before it. The others stand alone."""
        return other in (self, Role.ANYBODY) or other < self <= Role.FLEET_ADMIN

    @property
    def given_by(self) -> Role:
        """The role that somebody needs to give or take this one."""
        return self if self <= Role.FLEET_ADMIN else Role.DOMAIN_ADMIN

    @property
    def label(self) -> str:
        """The role as users write it, such as "domain-admin"."""
        return self.name.lower().replace("_", "-")


#: Roles that bindings can grant.
BINDABLE = tuple(role for role in Role if role is not Role.ANYBODY)
