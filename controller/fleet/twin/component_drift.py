"""Compares a node's reported components with their specs."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from controller.fleet.assignment.guard import is_configuration_withdrawn
from controller.fleet.configuration_drift import (
    MISMATCH_SEVERITY,
    ComparisonRules,
    FieldDifference,
    Leaf,
    compare_fields,
    compute_configuration_hash,
    flatten_document,
)
from controller.fleet.desired.effective import GovernedField
from controller.fleet.drift_waivers import CONFIGURATION_FIELD, UPDATER_FIELD, VERSION_FIELD
from controller.fleet.supply.applications import compare_updater
from controller.fleet.supply.config_files import FILES_FIELD, compare_files
from controller.fleet.supply.installed import to_installed_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.software_drift import DIGEST_FIELD, software_difference
from souverix.v1 import drift_pb2, node_pb2

_KINDS: Final = {
    VERSION_FIELD: "software",
    UPDATER_FIELD: "software",
    CONFIGURATION_FIELD: "configuration",
    FILES_FIELD: "configuration",
}


class DriftObject(NamedTuple):
    """One difference between desired and reported state."""

    #: The field path as used in waivers, such as "components.sip.configuration.stir.mode" or "measured.sip.sessions".
    field: str
    actual: Leaf
    detail: (
        drift_pb2.VersionDrift
        | FieldDifference
        | drift_pb2.PolicyDrift
        | drift_pb2.ValueDrift
        | drift_pb2.ComponentDrift
    )
    #: The component field that contains the difference. Empty for a policy or a measured value.
    governed: GovernedField = GovernedField("")
    #: False if the node matches its assigned spec and has not been assigned the desired value yet.
    is_assigned: bool = True

    @property
    def severity(self) -> drift_pb2.DriftSeverity:
        """How serious the difference is."""
        return self.detail.severity

    @property
    def kind(self) -> str:
        """The category of the difference, as in `DomainSummary.drift_kinds`."""
        if self.governed.component:
            return _KINDS[self.governed.name]
        return "policy" if isinstance(self.detail, drift_pb2.PolicyDrift) else "limits"


class ComponentComparison:
    """Compares desired component `specs` with a node's report. `domain` and `labels` are the node's domain and
    labels.
    """

    def __init__(
        self,
        specs: Mapping[str, node_pb2.ComponentSpec],
        actual: node_pb2.ActualState,
        *,
        labels: Mapping[str, str],
        rules: ComparisonRules,
        supply_policy: SupplyPolicyEvaluator,
        domain: str,
    ) -> None:
        self._actual, self._labels, self._rules = actual, labels, rules
        self._supply_policy, self._domain = supply_policy, domain
        self.differences: list[DriftObject] = []
        #: All fields subject to comparison, including the fields in `unknown`.
        self.fields: list[GovernedField] = []
        #: The fields that the node has not reported.
        self.unknown: list[GovernedField] = []
        reported_components = {component.name: component for component in actual.components}
        for name, spec in sorted(specs.items()):
            state = reported_components.get(name) or node_pb2.ComponentState(name=name)
            if spec.target_version:
                self._compare_version(spec.target_version, state)
            if spec.HasField("configuration") or is_configuration_withdrawn(spec, state):
                self._compare_configuration(spec, state)
            if spec.updater:
                self._compare_updater(spec.updater, state)
            self._compare_files(spec, state)

    def _add_field(self, name: str, state: node_pb2.ComponentState) -> GovernedField:
        self.fields.append(GovernedField(name, state.name))
        return self.fields[-1]

    def _compare_version(self, version: str, state: node_pb2.ComponentState) -> None:
        field = self._add_field(VERSION_FIELD, state)
        if not state.version:
            self.unknown.append(field)
            return
        difference = software_difference(self._supply_policy, self._domain, version, to_installed_component(state))
        if difference.is_content_unknown:
            self.unknown.append(GovernedField(DIGEST_FIELD, state.name))
        elif difference.severity:
            drift = drift_pb2.VersionDrift(
                component=state.name,
                desired=version,
                actual=state.version,
                severity=difference.severity,
                impact=difference.impact,
            )
            self.differences.append(DriftObject(str(field), difference.actual, drift, field))

    def _compare_configuration(self, spec: node_pb2.ComponentSpec, state: node_pb2.ComponentState) -> None:
        field = self._add_field(CONFIGURATION_FIELD, state)
        desired_hash = compute_configuration_hash(spec.configuration)
        if state.config_hash == desired_hash:
            return
        # The agent omits documents if its report would be too large.
        if state.config_hash and not state.HasField("configuration"):
            drift = drift_pb2.ComponentDrift(
                field=str(field), desired=desired_hash, actual=state.config_hash, severity=MISMATCH_SEVERITY
            )
            self.differences.append(DriftObject(drift.field, drift.actual, drift, field))
        elif state.version or state.HasField("configuration") or self._actual.stores_documents:
            desired_fields, actual_fields = (
                flatten_document(spec.configuration),
                flatten_document(state.configuration),
            )
            self.differences += (
                DriftObject(f"{field}.{difference.field}", difference.actual, difference, field)
                for difference in compare_fields(desired_fields, actual_fields, self._rules)
            )
        else:
            self.unknown.append(field)

    def _compare_updater(self, updater: str, state: node_pb2.ComponentState) -> None:
        field = self._add_field(UPDATER_FIELD, state)
        drift = drift_pb2.ComponentDrift(field=str(field), desired=updater)
        if not compare_updater(self._actual, state, drift):
            self.unknown.append(field)
        elif drift.severity:
            self.differences.append(DriftObject(drift.field, drift.actual, drift, field))

    def _compare_files(self, spec: node_pb2.ComponentSpec, state: node_pb2.ComponentState) -> None:
        drift = compare_files(self._supply_policy, self._domain, spec, state, self._labels)
        if drift is not None:
            field = self._add_field(FILES_FIELD, state)
            if drift.impact:
                self.differences.append(DriftObject(drift.field, drift.actual, drift, field))
