"""The fields that the property test edits, and the conversion between the model's values and messages."""

from collections.abc import Iterator
from random import Random
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict

from federation.events import aspects
from federation.events.identifiers import Aspect, Key
from tests.unit.federation.field_model.model import INCLUDED_ROLES, OBJECT, ROLE, STRICTNESS, Fields, Path

DOMAIN = "site"

FREEZES = {
    f"/203{year}-01-01T00:00:00Z audit": {"end_time": f"203{year}-01-01T00:00:00Z", "reason": "audit"} for year in "01"
}

#: The lists that merge by element, with the function that names an element.
SETS: dict[str, Any] = {
    **dict.fromkeys(("tags", "members", "restricted_data", "requirements", "pinned_registers"), str),
    "signers": lambda signer: signer["name"],
    "freezes": lambda freeze: f"/{freeze['end_time']} {freeze['reason']}",
}

#: The values of each field. None removes it.
type Choices = dict[Path, list[Any]]


def _list_elements(name: str, *elements: Any) -> Choices:
    return {(name, SETS[name](element)): [None, element] for element in elements}


_TEXTS = [None, "a", "b", "c"]
_FLAG = [None, True]
_LABELS: Choices = {("labels", "rack"): _TEXTS, ("labels", "row"): _TEXTS}
_COMPONENTS: Choices = {
    ("components", "dns"): [None],
    ("components", "dns", "target_version"): ["1.0", "2.0", "3.0"],
    ("components", "dns", "configuration", "ttl"): _TEXTS,
    ("components", "dns", "configuration", "servers"): [None, ["a"], ["a", "b"]],
    ("components", "sip", "target_version"): ["1.0", "2.0"],
    ("components", "sip", "configuration", "trunk"): [None, "default"],
    ("components", "sip", "configuration", "trunk", "host"): _TEXTS,
    ("components", "sip", "configuration", "trunk", "port"): _TEXTS,
    ("constraints", "requires_online"): _FLAG,
}
_PHASES = ("ACTIVE", "DEGRADED", "QUARANTINED", "QUARANTINED", "DECOMMISSIONING", "RETIRED")

KINDS: dict[Key, Choices] = {
    Key(DOMAIN, "policies/p1", aspects.POLICY): {
        **_COMPONENTS,
        ("priority",): [None, 1, 2],
        ("enforced",): _FLAG,
        ("strategy",): [None],
        ("strategy", "max_failures"): [None, 1, 2],
        ("strategy", "needs_approval"): _FLAG,
    },
    Key(DOMAIN, "nodes/n1", aspects.DESIRED_STATE): _COMPONENTS,
    Key(DOMAIN, "nodes/n1", aspects.NODE_SPEC): {
        **_LABELS,
        **_list_elements("tags", "edge", "lab"),
        ("display_name",): _TEXTS,
    },
    Key(DOMAIN, "nodes/n1", aspects.LIFECYCLE): {
        ("state",): [{"phase": f"LIFECYCLE_PHASE_{phase}", "reason": reason} for phase in _PHASES for reason in "ab"]
    },
    Key(DOMAIN, f"domains/{DOMAIN}", aspects.DOMAIN_SPEC): {
        **_LABELS,
        **_list_elements("freezes", *FREEZES.values()),
        **_list_elements("restricted_data", "DATA_KIND_PAYLOADS"),
        ("conflict_strategy",): ["CONFLICT_STRATEGY_LAST_WRITE_WINS", "CONFLICT_STRATEGY_MASTER_WINS"],
        ("requires_approval",): _FLAG,
        ("quarantine",): [None],
        ("quarantine", "drift_score"): [None, 10, 20],
    },
    Key(DOMAIN, "bindings/b1", aspects.ROLE_BINDING): {
        **_list_elements("members", "user:alice", "user:bob", "user:carol"),
        ("role",): [role for role in INCLUDED_ROLES if role],
        ("reason",): _TEXTS,
    },
    Key(DOMAIN, f"domains/{DOMAIN}", aspects.SUPPLY_POLICY): {
        **_list_elements("signers", {"name": "ci"}, {"name": "vendor"}),
        **_list_elements("requirements", "REQUIREMENT_SBOM"),
        ("enforcement",): STRICTNESS["enforcement"],
        ("severity_limit",): STRICTNESS["severity_limit"],
        ("closed",): _FLAG,
        ("allow_unknown_severity",): _FLAG,
    },
    Key(DOMAIN, f"domains/{DOMAIN}", aspects.ATTESTATION_POLICY): {
        **_list_elements("pinned_registers", "pcr0", "pcr7"),
        ("on_failure",): STRICTNESS["on_failure"],
        ("interval",): [None, "60s", "120s"],
    },
}


def _is_object(path: Path) -> bool:
    return path[0] in ("strategy", "quarantine") or (path[0] == "components" and len(path) > 1)


def set_field(fields: Fields, path: Path, value: Any) -> Fields:
    """Returns a copy of `fields` in which one field is set or removed."""
    edited = {other: fields[other] for other in fields if other[: len(path)] != path}
    if value is not None:
        edited |= {path[:length]: OBJECT for length in range(1, len(path)) if _is_object(path[:length])}
        edited[path] = value
    return edited


def edit_randomly(key: Key, fields: Fields, rng: Random) -> Fields:
    """Returns `fields` with a random value for one field, which can be the value that it has."""
    needs_role = ROLE in KINDS[key] and ROLE not in fields
    path = ROLE if needs_role else rng.choice(list(KINDS[key]))
    return set_field(fields, path, rng.choice(KINDS[key][path]))


def build_message(aspect: Aspect, fields: Fields) -> Any:
    """Converts the model's value to a message."""
    if aspect == aspects.LIFECYCLE:
        return ParseDict(fields["state",], aspect.message())
    document: dict[str, Any] = {}
    for path, value in sorted(fields.items()):
        if path[0] in SETS:
            document.setdefault(path[0], []).append(value)
            continue
        parent = document
        for name in path[:-1]:
            parent = parent.setdefault(name, {})
        parent[path[-1]] = {} if value == OBJECT else value
    return ParseDict(document, aspect.message())


def read_fields(aspect: Aspect, message: Any) -> Fields:
    """Converts a message to the model's value."""
    document = MessageToDict(message, preserving_proto_field_name=True)
    return {("state",): document} if aspect == aspects.LIFECYCLE else dict(_iter_fields((), document))


def _iter_fields(prefix: Path, document: dict[str, Any]) -> Iterator[tuple[Path, Any]]:
    for name, value in document.items():
        path = (*prefix, name)
        if name in SETS:
            names = [SETS[name](element) for element in value]
            assert len(set(names)) == len(names), f"{name} has duplicates: {names}"
            yield from (((name, SETS[name](element)), element) for element in value)
        elif isinstance(value, dict):
            if _is_object(path):
                yield path, OBJECT
            yield from _iter_fields(path, value)
        else:
            yield path, value
