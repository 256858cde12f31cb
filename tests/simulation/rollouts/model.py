"""What people have really declared. No crash or restore changes it, and no controller reads it.

Each value is declared only once. So a value on a node tells where it came from.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.struct_pb2 import Struct

from federation.events.aspects import DESIRED_STATE, NODE_ATTEMPTS, POLICY, ROLLOUT
from federation.events.identifiers import Key
from federation.state.state import State
from souverix.v1 import node_pb2

#: The fields of a node: the versions of its own component and of another one, and the keys of its configuration.
APP, MODEM = VERSIONS = ("app", "modem")
SHARED_KEYS = ("level", "tls.cipher")
#: Only the node itself declares the first one, and only policies declare the second one.
OWN_KEY, POLICY_KEY = "tls.secret", "fix"

CANARY = "canary"
POLICIES = ("policies/usual", "policies/enforced")

Values = dict[str, str]


class Flaw(enum.Enum):
    """What a release does to some nodes."""

    NONE = "it works"
    AT_ONCE = "it does not start, and the node falls back"
    IN_SOAK = "it dies in its soak time, and the node falls back"
    LATE = "it dies after its soak time"


@dataclass(eq=False, slots=True)
class Rollout:
    """One rollout, with all that people have done to it."""

    owner: str
    subject: str
    budget: int
    has_canary: bool = False
    #: The tag that selects its nodes. Empty: all are selected.
    tag: str = ""
    allows_downgrade: bool = False
    is_command: bool = False
    undoes: Rollout | None = None
    revisions: list[Declared] = field(default_factory=list, repr=False)
    is_retried: bool = False
    #: A person has steered it while there were faults.
    is_steered_blindly: bool = False
    #: Who has held its slots, by domain.
    holders: dict[str, set[str]] = field(default_factory=dict, repr=False)

    @property
    def name(self) -> str:
        """The resource name."""
        return f"domains/{self.owner}/{self.subject}"

    @property
    def has_changed_hands(self) -> bool:
        """Whether some domain had more than one holder of slots."""
        return any(len(each) > 1 for each in self.holders.values())


@dataclass(eq=False, slots=True)
class Declared:
    """A target of a rollout, or an edit of a policy or of a node's own declaration."""

    number: int
    #: What it sets. An undo has the fields of what it undoes, with empty values.
    values: Values
    #: What its writer had seen.
    seen: set[Declared]
    rollout: Rollout | None = None
    is_enforced: bool = False
    flaw: Flaw = Flaw.NONE

    def __str__(self) -> str:
        return f"{self.rollout.name if self.rollout else 'declaration'}#{self.number}"


class Model:
    """All declarations of one fleet."""

    def __init__(self) -> None:
        self.rollouts: dict[str, Rollout] = {}
        self.declared: list[Declared] = []
        self._sources: dict[tuple[str, str], Declared] = {}

    def add(self, declared: Declared) -> None:
        """Notes a declaration. Its commit may still fail."""
        self.declared.append(declared)
        self._sources.update({each: declared for each in declared.values.items() if each[1]})
        if declared.rollout is not None:
            declared.rollout.revisions.append(declared)
            self.rollouts[declared.rollout.name] = declared.rollout

    def source_of(self, name: str, value: str) -> Declared | None:
        """Returns what has declared a value; None if it came with the machine."""
        return self._sources.get((name, value))

    def revision_in(self, state: State, rollout: Rollout) -> Declared | None:
        """Returns the target of a rollout as a log has it."""
        spec = ROLLOUT.read(state, rollout.owner, rollout.subject)
        return None if spec is None else self.declared[int(spec.labels["declared"])]

    def standing(self, state: State, path: list[str], subject: str) -> list[tuple[str, Declared]]:
        """Returns what the policies on a path and a node itself declare in a log, the weakest first."""
        keys: list[Key] = [Key(domain, POLICIES[0], POLICY) for domain in path]
        keys += [Key(path[-1], subject, DESIRED_STATE), Key(path[0], POLICIES[1], POLICY)]
        return [each for key in keys for each in self._in(state, key)]

    def seen_in(self, state: State) -> set[Declared]:
        """Returns the declarations that are in a log, and the earlier targets of its rollouts."""
        seen = set()
        for rollout in self.rollouts.values():
            if (revision := self.revision_in(state, rollout)) is not None:
                seen |= {revision, *(each for each in revision.seen if each.rollout is rollout)}
        for key, _ in state.table.items():  # noqa: PERF102 it is no dictionary
            if key.aspect in (POLICY, DESIRED_STATE):
                seen |= {declared for _, declared in self._in(state, key)}
        return seen

    def _in(self, state: State, key: Key) -> Iterator[tuple[str, Declared]]:
        level = key.read(state)
        for name, value in values_in(level).items() if level is not None else ():
            if (source := self.source_of(name, value)) is not None:
                yield name, source


def values_in(level: Any) -> Values:
    """Returns the values of a policy, a desired state, or what a node is sent."""
    values = dict(_flat(level.document if hasattr(level, "document") else level.configuration))
    if level.target_version:
        values[APP] = level.target_version
    if MODEM in level.components and level.components[MODEM].target_version:
        values[MODEM] = level.components[MODEM].target_version
    return values


def fill(level: Any, values: Mapping[str, str]) -> None:
    """Sets values in a policy or a desired state."""
    for name, value in values.items():
        if name == APP:
            level.target_version = value
        elif name == MODEM:
            level.components[MODEM].target_version = value
        else:
            level.configuration_mode = node_pb2.CONFIGURATION_MODE_MERGE
            put(level.configuration, name, value)


def put(document: Struct, name: str, value: str) -> None:
    """Sets a key of a document, such as "tls.cipher"."""
    *parents, key = name.split(".")
    for parent in parents:
        document = document.fields[parent].struct_value
    document[key] = value


def is_earlier(version: str, other: str) -> bool:
    """Compares two versions."""
    return [*map(int, version.split("."))] < [*map(int, other.split("."))]


def commands_known(state: State, subject: str) -> set[str]:
    """Returns the ids of the commands of rollouts that a log has for a node, in whichever domain."""
    return {
        attempt.command_id
        for domain in state.domains_of_subject.get(subject, ())
        for write in state.siblings(Key(domain, subject, NODE_ATTEMPTS))
        for attempt in write.body().attempts
    }


def _flat(document: Struct, above: str = "") -> Iterator[tuple[str, str]]:
    for key, value in sorted(document.fields.items()):
        if value.HasField("struct_value"):
            yield from _flat(value.struct_value, f"{above}{key}.")
        else:
            yield above + key, value.string_value
