"""The order of the RBAC roles that include each other. The enum's numbers are not ranks."""

from typing import Final

from souverix.v1 import options_pb2

_HIERARCHY: Final = (
    options_pb2.ROLE_VIEWER,
    options_pb2.ROLE_AUDITOR,
    options_pb2.ROLE_OPERATOR,
    options_pb2.ROLE_DOMAIN_ADMIN,
    options_pb2.ROLE_FLEET_ADMIN,
)


def includes_role(role: int, other: int) -> bool:
    """Returns whether `role` has all permissions of `other`.

    The roles from viewer to fleet-admin form a hierarchy. The remaining roles are independent.
    """
    if role in _HIERARCHY and other in _HIERARCHY:
        return _HIERARCHY.index(role) >= _HIERARCHY.index(other)
    return other in (role, options_pb2.ROLE_UNSPECIFIED)
