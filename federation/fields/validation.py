"""Finds the limits that a merge of valid values breaks.

For example, one side removes a component's version and the other side its configuration, which leaves the component
empty. Only static limits count, so every controller reaches the same result.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from federation.errors import InvalidWrite
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.limits.attestation import check_attestation_limits
from federation.limits.bindings import check_binding_limits
from federation.limits.domains import check_domain_limits
from federation.limits.nodes import check_desired_state_limits, check_node_spec
from federation.limits.policies import check_policy_limits
from federation.limits.supply import check_supply_limits
from souverix.v1 import policy_pb2

_VALIDATORS: Final[dict[Aspect, Callable[..., None]]] = {
    aspects.POLICY: check_policy_limits,
    aspects.NODE_SPEC: check_node_spec,
    aspects.DESIRED_STATE: check_desired_state_limits,
    aspects.DOMAIN_SPEC: check_domain_limits,
    aspects.ROLE_BINDING: check_binding_limits,
    aspects.SUPPLY_POLICY: check_supply_limits,
    aspects.ATTESTATION_POLICY: check_attestation_limits,
}

#: A rule, and the fields to which it was applied.
type _AppliedRule = tuple[tuple[str, ...], Callable[..., None]]


class Violation(NamedTuple):
    """The reason why a merged value is invalid."""

    #: The common prefix of the fields that are invalid together. Empty for the whole value.
    path: tuple[str, ...]
    message: str


def find_violation(aspect: Aspect, merged: Any, sides: Sequence[Any]) -> Violation | None:
    """Returns why the body `merged` is invalid, or None if it is valid. Never raises.

    A rule that one of the bodies in `sides` breaks on its own does not count, because a release with other limits has
    admitted that body. If there are several violations, the path covers all of them.
    """
    broken_rules = _find_broken_rules(aspect, merged)
    for side in sides if broken_rules else ():
        for rule in _find_broken_rules(aspect, side):
            broken_rules.pop(rule, None)
    violations = [Violation(path, message) for (path, _), message in broken_rules.items()]
    if aspect == aspects.POLICY and _selects_more_than_every_side(merged, sides):
        violations.append(Violation(("tags",), "spec.tags selects more nodes than on any side"))
    if not violations:
        return None
    path = violations[0].path
    while any(violation.path[: len(path)] != path for violation in violations):
        path = path[:-1]
    return Violation(path, "; ".join(violation.message for violation in violations))


def _find_broken_rules(aspect: Aspect, body: Any) -> dict[_AppliedRule, str]:
    """Returns every rule that a body breaks, with its error message."""
    broken_rules: dict[_AppliedRule, str] = {}

    def record(path: tuple[str, ...], rule: Callable[..., None], /, *args: Any) -> None:
        try:
            rule(*args)
        # Protobuf raises the last two for a timestamp or duration that is out of range.
        except (InvalidWrite, ValueError, OverflowError) as error:
            broken_rules.setdefault((path, rule), str(error))

    if validator := _VALIDATORS.get(aspect):
        validator(body, apply=record)
    return broken_rules


def _selects_more_than_every_side(merged: policy_pb2.PolicySpec, sides: Sequence[policy_pb2.PolicySpec]) -> bool:
    """A node needs all tags of a policy, so each removed tag widens the selection. No tags select every node."""
    tags = set(merged.tags)
    return bool(sides) and all(tags < set(side.tags) for side in sides)
