"""Remembers which of a node's versions and configurations came from its desired state.

The controller needs this when a policy stops declaring a value. It resets a configuration that a policy supplied, but
not one from the machine image. It also withholds leftover configuration from a component that has lost its version.

The node also remembers whether each component has reached the last spec that it received. The controller sends a spec
until the node reports it as applied, so an edit is delivered without a per-node record in the event log.
"""

import json
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, Self

from souverix.node.storage.statedir import Database
from souverix.v1 import node_pb2

MAX_CONFIG_HASHES = 8
"""Configurations remembered per component. A rollback returns to one of the most recent."""

#: Stored among a component's hashes in place of `has_run_configuration`, because release 0.1.0 rejects another field.
_HAS_RUN_MARKER = "has-run"

#: The states of an update whose outcome no longer changes.
_SETTLED_STATES = (node_pb2.UPDATE_STATE_SUCCEEDED, node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED)


class Declaration(NamedTuple):
    """The values that a desired state declares for one component."""

    has_version: bool
    #: Empty if no configuration is declared.
    config_hash: str
    is_removal: bool
    spec_digest: str


class _ComponentValues(NamedTuple):
    has_version: bool
    #: Most recently used first.
    config_hashes: list[str]
    #: Identifies the last spec that was received, and whether the component has reached it since.
    spec_digest: str = ""
    is_applied: bool = False
    #: The ID of the command that asked to apply the spec again, until the component has reached it.
    repair: str = ""
    #: Whether the component has ever run a declared configuration, other than during an update that could still fail.
    has_run_configuration: bool = False

    @classmethod
    def decode(cls, fields: list[Any]) -> Self:
        values = cls(*fields)
        hashes = [config_hash for config_hash in values.config_hashes if config_hash != _HAS_RUN_MARKER]
        return values._replace(config_hashes=hashes, has_run_configuration=hashes != values.config_hashes)

    def encode(self) -> list[object]:
        hashes = [*self.config_hashes, _HAS_RUN_MARKER] if self.has_run_configuration else self.config_hashes
        return [self.has_version, hashes, self.spec_digest, self.is_applied, self.repair]


class DeclaredValues:
    """The declared values of one node's components. Methods raise StateUnavailable."""

    def __init__(self, database: Database, node: str) -> None:
        self._database, self._node = database, node
        stored_values = json.loads(database.node(node)["declared_values"] or "{}")
        self._components = {name: _ComponentValues.decode(fields) for name, fields in stored_values.items()}

    def record(
        self,
        targets: Mapping[str, Declaration],
        existing_components: Collection[str],
        get_config_hash: Callable[[str], str],
    ) -> bool:
        """Durably records the targets of a desired state, and returns whether a report is due.

        Receiving a new spec needs no report of its own, because the update that follows is reported. Other
        components are forgotten unless they are in `existing_components`. `get_config_hash` returns the hash of a
        component's current configuration, which is never evicted.
        """
        components = {
            name: declared_values for name, declared_values in self._components.items() if name in existing_components
        }
        is_report_due = False
        for name, target in targets.items():
            old = self._components.get(name, _ComponentValues(False, []))
            has_version, hashes = old.has_version or target.has_version, old.config_hashes
            if target.config_hash and target.config_hash not in hashes:
                in_use_first = sorted(hashes, key=get_config_hash(name).__ne__)
                hashes = [target.config_hash, *in_use_first][:MAX_CONFIG_HASHES]
            if target.is_removal:
                has_version, hashes = False, []
            is_report_due |= (has_version, hashes) != (old.has_version, old.config_hashes)
            has_run = old.has_run_configuration and not target.is_removal
            new = old._replace(has_version=has_version, config_hashes=hashes, has_run_configuration=has_run)
            if old.spec_digest != target.spec_digest:
                new = new._replace(spec_digest=target.spec_digest, is_applied=False, repair="")
            components[name] = new
        self._store(components)
        return is_report_due

    def mark_applied(self, has_reached: Callable[[str, str, str], bool]) -> bool:
        """Durably marks the components that have reached their last spec, and returns whether there were any.

        `has_reached` is called with the name, spec digest and repair ID of each component that is not marked yet.
        """
        reached = {
            name: values._replace(is_applied=True, repair="")
            for name, values in self._components.items()
            if not values.is_applied and has_reached(name, values.spec_digest, values.repair)
        }
        self._store(self._components | reached)
        return bool(reached)

    def mark_configured(self, state: node_pb2.ActualState) -> None:
        """Durably marks the components that run a declared configuration in `state`, which `describe` has filled in.

        The update history cannot tell, because it is short, and a declaration that equals the file needs no update.
        """
        configured = {
            component.name: self._components[component.name]._replace(has_run_configuration=True)
            for component in state.components
            if component.configuration_was_declared
            and not component.is_unmanaged
            and all(
                update.state in _SETTLED_STATES
                for update in component.updates
                if update.config_hash == component.config_hash
            )
        }
        self._store(self._components | configured)

    def request_repair(self, names: Collection[str], command: str) -> None:
        """Durably marks components as not applied, so that the controller sends their specs again."""
        requested = {
            name: values._replace(is_applied=False, repair=command)
            for name, values in self._components.items()
            if name in names
        }
        self._store(self._components | requested)

    def forget(self, names: Collection[str]) -> None:
        """Durably forgets what was declared for components."""
        self._store({name: values for name, values in self._components.items() if name not in names})

    def get_repair(self, name: str) -> str:
        """Returns the ID of the command that is repairing a component, or an empty string."""
        return self._components[name].repair if name in self._components else ""

    def is_applied(self, name: str) -> bool:
        """Returns whether a component has reached the last spec that it received."""
        return name in self._components and self._components[name].is_applied

    def _store(self, components: dict[str, _ComponentValues]) -> None:
        if components != self._components:
            stored_values = {name: values.encode() for name, values in components.items()}
            self._database.update_node(self._node, declared_values=json.dumps(stored_values))
            self._components = components

    def describe(self, state: node_pb2.ActualState) -> None:
        """Marks the component versions and configurations in `state` that came from the desired state."""
        for component in state.components:
            if declared_values := self._components.get(component.name):
                component.version_was_declared = declared_values.has_version
                component.configuration_was_declared = component.config_hash in declared_values.config_hashes
                if not component.configuration_was_declared:
                    component.configuration_was_declared_earlier = declared_values.has_run_configuration
                if declared_values.is_applied:
                    component.applied_spec_digest = declared_values.spec_digest
