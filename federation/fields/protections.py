"""Decides between concurrent changes to a field that protects the fleet: the more protective value wins.

For example, if one side enforces the supply policy and the other side later sets it to `warn`, it is enforced. Only
concurrent changes are affected, so a write that has seen both can lift the protection.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.fields.documents import LIFECYCLE_PATH, Path
from federation.fields.roles import includes_role
from souverix.v1 import attestation_pb2, lifecycle_pb2

#: Given the concurrent values of a field, returns those that may win. None stands for a removed or default value.
#: Precedence decides among them. If none may win, the field is removed.
type Protection = Callable[[Sequence[Any]], list[Any]]

#: A binding's role, and the set to which it is granted. Together, they grant only what every side grants.
ROLE_PATH: Final[Path] = ("role",)
MEMBERS_PATH: Final[Path] = ("members",)

#: Matches any element of a set.
_ANY: Final = "*"

_FINAL_PHASES: Final = (lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING, lifecycle_pb2.LIFECYCLE_PHASE_RETIRED)


def _prefer(strictness: Callable[[Any], float]) -> Protection:
    def select(values: Sequence[Any]) -> list[Any]:
        strictest = max(map(strictness, values))
        return [value for value in values if strictness(value) == strictest]

    return select


def _select_common_role(roles: Sequence[int | None]) -> list[Any]:
    return [role for role in roles if all(includes_role(other or 0, role or 0) for other in roles)]


def _select_quarantine(states: Sequence[lifecycle_pb2.LifecycleState]) -> list[Any]:
    quarantines = [state for state in states if state.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED]
    if not quarantines:
        return list(states)
    return [state for state in states if state.phase in _FINAL_PHASES] or quarantines


_PRESENT: Final = _prefer(lambda value: value is not None)
_ABSENT: Final = _prefer(lambda value: value is None)
_HIGHEST: Final = _prefer(lambda value: value or 0)
_LOWEST_LIMIT: Final = _prefer(lambda value: -(value or float("inf")))
_STRICTEST_ACTION: Final = _prefer(lambda action: action or attestation_pb2.FAILURE_ACTION_ATTENTION)
_STRICTEST_FREEZE: Final = _prefer(lambda freeze: -2 if freeze is None else -freeze.allows_local_emergencies)

_CONSTRAINTS: Final[dict[Path, Protection]] = {
    ("constraints", "maintenance_window"): _PRESENT,
    ("constraints", "requires_online"): _PRESENT,
    ("constraints", "min_battery_pct"): _HIGHEST,
}

PROTECTIONS: Final[dict[Aspect, dict[Path, Protection]]] = {
    aspects.POLICY: {
        **_CONSTRAINTS,
        ("enforced",): _PRESENT,
        ("strategy",): _PRESENT,
        ("strategy", "needs_approval"): _PRESENT,
    },
    aspects.DESIRED_STATE: _CONSTRAINTS,
    aspects.DOMAIN_SPEC: {
        **_CONSTRAINTS,
        ("freezes", _ANY): _STRICTEST_FREEZE,
        ("restricted_data", _ANY): _PRESENT,
        ("requires_approval",): _PRESENT,
        ("requires_hardware_keys",): _PRESENT,
        ("observe_only",): _PRESENT,
    },
    aspects.ROLE_BINDING: {ROLE_PATH: _select_common_role, (*MEMBERS_PATH, _ANY): _ABSENT},
    aspects.SUPPLY_POLICY: {
        ("enforcement",): _HIGHEST,
        ("signers", _ANY): _ABSENT,
        ("closed",): _PRESENT,
        ("requirements", _ANY): _PRESENT,
        ("min_slsa_build_level",): _HIGHEST,
        ("severity_limit",): _LOWEST_LIMIT,
        ("allow_unknown_severity",): _ABSENT,
        ("allow_incomplete_scan",): _ABSENT,
    },
    aspects.ATTESTATION_POLICY: {
        ("rules",): _PRESENT,
        ("pinned_registers", _ANY): _PRESENT,
        ("on_failure",): _STRICTEST_ACTION,
    },
    aspects.LIFECYCLE: {LIFECYCLE_PATH: _select_quarantine},
}


def find_protection(aspect: Aspect, path: Path) -> Protection | None:
    """Returns the rule for a field, or None if the field is no protection."""
    protections = PROTECTIONS.get(aspect, {})
    return protections.get(path) or protections.get((*path[:-1], _ANY))
