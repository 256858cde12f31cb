"""An independent model of policies and their merge. No controller reads it, and no crash or restore changes it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.state_view import StateView, exists
from federation.events.aspects import DESIRED_STATE, NODE_SPEC, POLICY
from souverix.v1 import node_pb2, policy_pb2

ROOT = "d0"
COMPONENTS = ("db", "sip")
VERSION = "version"

#: All values are small numbers. This version has `irreversibleReason`.
IRREVERSIBLE_REASON = 5
#: With any of these values, a component fails after its soak time, is rolled back by the agent, or stays down.
BAD_VALUES = FAILS_LATE, FALLS_BACK, CRASHES = 7, 8, 9

#: Every node of a rollout has the first tag, unlike the nodes that other parts of the simulation create.
MANAGED, CANARY = "managed", "canary"

#: One component's version and configuration, such as `{"version": 2, "port": 1}`.
Values = dict[str, int]
#: Values by component.
Spec = dict[str, Values]


class Policy(NamedTuple):
    """Identifies a policy."""

    owner: str
    id: str

    @property
    def subject(self) -> str:
        """The policy's subject in its domain."""
        return f"policies/{self.id}"

    @property
    def name(self) -> str:
        """The resource name."""
        return f"domains/{self.owner}/{self.subject}"

    def read(self, facts: StateView) -> policy_pb2.PolicySpec | None:
        """Returns the spec that `export` would write, or None if the policy does not exist."""
        is_present = exists(facts, self.owner, self.subject)
        return POLICY.read(facts, self.owner, self.subject) if is_present else None


@dataclass(slots=True)
class Edit:
    """What a user wrote as one revision, and what became of it."""

    #: None: the policy was deleted.
    spec: policy_pb2.PolicySpec | None
    time_ms: int
    #: When the fleet was last at rest before the edit, or 0 if the edit was made during the initial faults.
    last_rest_ms: int
    #: Whether the revision was approved, or its domain required no approval when the revision was written.
    is_approved: bool
    #: The node ID and step ID of each update to this revision.
    steps: set[tuple[str, str]] = field(default_factory=set)


class Declaration(NamedTuple):
    """The inputs of the merge that belong to one node."""

    #: The domains from the root down to the node's own.
    path: tuple[str, ...]
    tags: Collection[str]
    override: Spec

    @classmethod
    def read(cls, facts: StateView, path: tuple[str, ...], subject: str) -> Declaration:
        """Reads the declaration of a node in the last domain of `path`."""
        spec = NODE_SPEC.read(facts, path[-1], subject) or node_pb2.NodeSpec()
        return cls(path, spec.tags, spec_of(DESIRED_STATE.read(facts, path[-1], subject)))

    def is_selected(self, policy: Policy, spec: policy_pb2.PolicySpec | None) -> bool:
        """Returns whether a policy with this spec applies to the node."""
        return spec is not None and policy.owner in self.path and spec.tags[0] in self.tags

    def merge(self, policies: Mapping[Policy, policy_pb2.PolicySpec | None]) -> Spec:
        """Merges the policies from the root down, then the override, and then the enforced policies back up."""
        sources = {(1, 0, 0, ""): self.override}
        for policy, spec in policies.items():
            if spec is not None and self.is_selected(policy, spec):
                depth = self.path.index(policy.owner)
                level = (2, -depth) if spec.enforced else (0, depth)
                sources[(*level, spec.priority, policy.id)] = spec_of(spec)
        merged: Spec = {}
        for rank in sorted(sources):
            for component, values in sources[rank].items():
                merged.setdefault(component, {}).update(values)
        return merged


def values_of(version: str, configuration: Struct) -> Values:
    """Converts a component's version and configuration."""
    values = {key: int(each.number_value) for key, each in sorted(configuration.fields.items())}
    return values | ({VERSION: int(float(version))} if version else {})


def spec_of(source: policy_pb2.PolicySpec | node_pb2.DesiredState | None) -> Spec:
    """Returns the values that a policy or an override declares."""
    components = sorted(source.components.items()) if source else []
    return {name: values_of(each.target_version, each.configuration) for name, each in components}


def component_spec(values: Values) -> node_pb2.ComponentSpec:
    """Converts values to the API's message."""
    return node_pb2.ComponentSpec(
        target_version=f"{values[VERSION]}.0" if VERSION in values else "",
        configuration={key: value for key, value in values.items() if key != VERSION} or None,
    )


def crosses_irreversible_reason(running: Values, wanted: Values) -> bool:
    """Returns whether an update would be a downgrade across the irreversible version."""
    return wanted.get(VERSION, IRREVERSIBLE_REASON) < IRREVERSIBLE_REASON <= running[VERSION]
