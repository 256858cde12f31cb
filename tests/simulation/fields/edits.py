"""The edits of simulated clients. Each one changes a single field of the value that its controller has."""

from collections.abc import Callable, MutableMapping, MutableSequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.rules.authority import AutonomyPermission
from souverix.v1 import artifact_pb2, data_policy_pb2, domain_pb2, lifecycle_pb2, options_pb2

BINDING = "bindings/b0"
MEMBERS = ("user:alice", "user:bob", "user:carol")

#: The roles that bindings grant. Each includes the earlier ones.
ROLES = (options_pb2.ROLE_VIEWER, options_pb2.ROLE_OPERATOR, options_pb2.ROLE_DOMAIN_ADMIN)

#: These freezes ended long ago, so they hold up no rollout.
FREEZES = [domain_pb2.ChangeFreeze(end_time={"seconds": seconds}, reason="audit") for seconds in (1, 2)]

SIGNERS = [artifact_pb2.TrustedSigner(name=name) for name in ("ci", "vendor")]
PHASES = ("ACTIVE", "DEGRADED", "QUARANTINED", "DECOMMISSIONING")

type Edit = Callable[[Any, Random], None]


class Resource(NamedTuple):
    """A value that clients edit."""

    aspect: Aspect
    #: "{}" stands for the domain.
    subject: str
    permission: AutonomyPermission
    edits: tuple[Edit, ...]


def apply_edit(edit: Edit, seed: float, body: Any) -> Any:
    """Edits `body` with the choices that `seed` determines, and returns it."""
    edit(body, Random(seed))
    return body


def _toggle(name: str, elements: Any, body: Any, rng: Random) -> None:
    """Adds an element to a set, or removes it."""
    current: MutableSequence[Any] = getattr(body, name)
    if (element := rng.choice(elements)) in current:
        current.remove(element)
    else:
        current.append(element)


def _set(name: str, values: Any, body: Any, rng: Random) -> None:
    setattr(body, name, rng.choice(values))


def _edit_map(entries: MutableMapping[str, Any], rng: Random) -> None:
    name = rng.choice("abc")
    if name in entries and rng.random() < 0.4:
        del entries[name]
    else:
        entries[name] = str(rng.randrange(1000))


def _edit_label(body: Any, rng: Random) -> None:
    _edit_map(body.labels, rng)


def _edit_component(body: Any, rng: Random) -> None:
    name, draw = rng.choice(("dns", "dns", "ntp")), rng.random()
    if draw < 0.1:
        body.components.pop(name, None)
    elif draw < 0.3:
        body.components[name].target_version = f"{rng.randrange(1000)}.0"
    else:
        _edit_map(body.components[name].configuration, rng)


def _edit_binding(body: Any, rng: Random) -> None:
    if not body.role or rng.random() < 0.15:
        body.role = rng.choice(ROLES)
    if not body.members or rng.random() < 0.8:
        _toggle("members", MEMBERS, body, rng)


def _change_state(body: Any, rng: Random) -> None:
    phase = f"LIFECYCLE_PHASE_{rng.choice(PHASES)}"
    body.CopyFrom(lifecycle_pb2.LifecycleState(phase=phase, reason=str(rng.randrange(1000))))


def _change_interval(body: Any, rng: Random) -> None:
    body.interval.FromSeconds(rng.randrange(10, 1000))


RESOURCES = (
    Resource(aspects.POLICY, "policies/p0", AutonomyPermission.POLICIES, (_edit_component, _edit_label)),
    Resource(aspects.DESIRED_STATE, "nodes/n0", AutonomyPermission.VERSIONS, (_edit_component,)),
    Resource(aspects.NODE_SPEC, "nodes/n0", AutonomyPermission.OPERATE, (_edit_label, partial(_toggle, "tags", "pq"))),
    Resource(aspects.LIFECYCLE, "nodes/n0", AutonomyPermission.OPERATE, (_change_state,)),
    Resource(aspects.ROLE_BINDING, BINDING, AutonomyPermission.POLICIES, (_edit_binding,)),
    Resource(
        aspects.DOMAIN_SPEC,
        "domains/{}",
        AutonomyPermission.OPERATE,
        (
            _edit_label,
            partial(_toggle, "freezes", FREEZES),
            partial(_toggle, "restricted_data", [data_policy_pb2.DATA_KIND_PAYLOADS]),
        ),
    ),
    Resource(
        aspects.SUPPLY_POLICY,
        "domains/{}",
        AutonomyPermission.POLICIES,
        (partial(_set, "enforcement", artifact_pb2.EnforcementMode.values()[1:]), partial(_toggle, "signers", SIGNERS)),
    ),
    Resource(
        aspects.ATTESTATION_POLICY,
        "domains/{}",
        AutonomyPermission.POLICIES,
        (_change_interval, partial(_toggle, "pinned_registers", ("pcr0", "pcr7"))),
    ),
)
