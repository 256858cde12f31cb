"""The limits of role bindings.

Admission also requires a role and a member. A merged binding may lack both, and then grants nothing.
"""

from collections.abc import Sequence

from federation.errors import InvalidField
from federation.limits.values import ApplyRule, check_labels, check_text, enforce
from souverix.v1 import access_pb2

#: Maximum number of members in a role binding. Bind a group to grant a role to more users.
MAX_MEMBERS = 256

MEMBER_COUNT_RULE = f"must contain 1 to {MAX_MEMBERS} members"


def check_binding_limits(spec: access_pb2.RoleBindingSpec, *, apply: ApplyRule = enforce) -> None:
    """Validates a role binding spec. Raises `InvalidWrite` for the first invalid field."""
    apply(("members",), _check_member_count, spec.members)
    apply(("reason",), check_text, spec.reason, "spec.reason")
    apply(("labels",), check_labels, spec.labels, "spec")


def _check_member_count(members: Sequence[str]) -> None:
    if len(members) > MAX_MEMBERS:
        raise InvalidField("spec.members", MEMBER_COUNT_RULE)
