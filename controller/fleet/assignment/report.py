"""Compares a node's latest report with the components that the node is expected to run."""

import hashlib
from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.held_reports import find_latest_report
from controller.fleet.state_view import StateView
from controller.fleet.supply.applications import get_reported_updater
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.settings.applications import REMOVALS, is_updater_satisfied
from souverix.v1 import node_pb2

_UNREPORTED = node_pb2.ComponentState()

_FAILED_UPDATE_STATES = (node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED, node_pb2.UPDATE_STATE_STUCK)


class LatestReport(NamedTuple):
    """A node's latest report, which is empty if the node has never reported."""

    actual: node_pb2.ActualState

    def component(self, name: str) -> node_pb2.ComponentState | None:
        """Returns the reported state of a component, or None."""
        for state in self.actual.components:
            if state.name == name:
                return state
        return None

    def get_component_state(self, name: str) -> node_pb2.ComponentState:
        """Like `component`, but returns an empty state for a component that is not reported."""
        return self.component(name) or _UNREPORTED

    def applied_specs(self) -> dict[str, str]:
        """Returns the digest of each component's applied spec, which is empty if the component has none."""
        return {state.name: state.applied_spec_digest for state in self.actual.components}

    def is_at_last_spec(self, name: str) -> bool:
        """Returns whether a component still runs the last spec that it received, or has never received one."""
        state = self.get_component_state(name)
        if not state.applied_spec_digest:
            return not (state.version_was_declared or state.configuration_was_declared or state.updates)
        # Only the spec's digest is known, and the spec may have left any of these values undeclared.
        values = (state.version, state.config_hash, get_reported_updater(self.actual, name))
        return any(
            _digest_spec_values(*declared) == state.applied_spec_digest
            for declared in product(*(("", value) for value in values))
        )

    def has_failed_to_reach(self, expected: StepComponent) -> bool:
        """Returns whether an update to an expected state has failed, and no later one has reached that state."""
        failed_targets = list_failed_targets(self.get_component_state(expected.name))
        return any(matches(expected, *target) for target in failed_targets)

    def has_failed_with_another(self, expected: StepComponent) -> bool:
        """Returns whether a component's last update, to an expected state, failed only because of another component."""
        target = find_collateral_failure(self.get_component_state(expected.name))
        return target is not None and matches(expected, *target)

    def is_missing(self, name: str) -> bool:
        """Returns whether a component is known not to be installed. A stored configuration alone is not an
        installation.
        """
        component = self.component(name)
        if component is None:
            return bool(self.actual.ByteSize())
        return component.updater in REMOVALS or (component.is_unmanaged and not component.version)

    def expected_state(self, name: str, spec: node_pb2.ComponentSpec) -> StepComponent | None:
        """Returns the component state expected after applying `spec`, or None if the node cannot apply the spec."""
        expected = StepComponent(name=name, version=spec.target_version, updater=spec.updater)
        if spec.HasField("configuration"):
            expected.config_hash = compute_configuration_hash(spec.configuration)
        if spec.updater or not self.is_missing(name):
            return expected
        stores_configuration = self.actual.stores_documents or self.get_component_state(name).is_unmanaged
        is_configuration_only = expected.config_hash and not expected.version
        return expected if stores_configuration and is_configuration_only else None

    def matches_all(self, expected: Iterable[StepComponent]) -> bool:
        """Returns whether the node reports all of the expected versions, configurations and updaters."""
        for component in expected:
            state = self.get_component_state(component.name)
            if not matches(component, state.version, state.config_hash):
                return False
            if component.updater and not is_updater_satisfied(
                component.updater, get_reported_updater(self.actual, component.name)
            ):
                return False
        return True


def read_latest_report(state_view: StateView, domain: str, subject: str) -> LatestReport:
    """Returns the latest report of a node ("nodes/{id}")."""
    report = find_latest_report(state_view, domain, subject)
    return LatestReport(node_pb2.ActualState() if report is None else report.body())


def compute_spec_digest(spec: node_pb2.ComponentSpec) -> str:
    """Returns the ID under which a node reports a declared component spec as applied."""
    has_configuration = spec.HasField("configuration")
    config_hash = compute_configuration_hash(spec.configuration) if has_configuration else ""
    return _digest_spec_values(spec.target_version, config_hash, spec.updater)


def _digest_spec_values(version: str, config_hash: str, updater: str) -> str:
    parts = "\0".join((version, config_hash, updater))
    return hashlib.sha256(parts.encode()).hexdigest()[:16]


def list_failed_targets(component: node_pb2.ComponentState) -> list[tuple[str, str]]:
    """Returns, in order, each version and configuration hash whose latest reported update has failed."""
    states = {(update.version, update.config_hash): update.state for update in reversed(component.updates)}
    return sorted(target for target, state in states.items() if state in _FAILED_UPDATE_STATES)


def find_soaking_update(component: node_pb2.ComponentState) -> node_pb2.ComponentUpdate | None:
    """Returns the update that a component is soaking, or None."""
    return next((update for update in component.updates if update.state == node_pb2.UPDATE_STATE_SOAKING), None)


def was_interrupted(component: node_pb2.ComponentState) -> bool:
    """Returns whether a component's latest update was rolled back because its soak was interrupted."""
    return any(update.state == node_pb2.UPDATE_STATE_INTERRUPTED for update in component.updates[:1])


def find_collateral_failure(component: node_pb2.ComponentState) -> tuple[str, str] | None:
    """Returns the version and configuration hash of the latest update if another component made it fail, or None."""
    for update in component.updates[:1]:
        if update.failed_component and update.state in _FAILED_UPDATE_STATES:
            return update.version, update.config_hash
    return None


def matches(expected: StepComponent, version: str, config_hash: str) -> bool:
    """Returns whether a version and a configuration hash are the expected ones."""
    return expected.version in ("", version) and expected.config_hash in ("", config_hash)
