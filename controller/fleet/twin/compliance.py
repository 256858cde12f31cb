"""Derives a node's compliance from its drift, as the fraction of policy rules that the node satisfies."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import (
    FieldDifference,
    Path,
    compute_configuration_hash,
    flatten_document,
    format_path,
)
from controller.fleet.desired.effective import EffectiveState, GovernedField, get_policy_to_follow
from controller.fleet.desired.sources import contributions_by_key
from controller.fleet.drift_waivers import CONFIGURATION_FIELD, MEASURED_FIELD, VERSION_FIELD
from controller.fleet.supply.config_files import FILES_FIELD
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.software_drift import DIGEST_FIELD
from souverix.v1 import drift_pb2


class Compliance(NamedTuple):
    """The inputs to the score in `souverix.v1.Compliance`, and the severity of the worst violation."""

    state: int
    policies: tuple[str, ...]
    rules: int = 0
    violations: int = 0
    severity: drift_pb2.DriftSeverity = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED

    def fill(self, message: drift_pb2.Compliance) -> None:
        """Populates an empty `Compliance` message."""
        message.state = self.state  # type: ignore[assignment]
        message.policies.extend(self.policies)
        if self.rules:
            message.rule_count, message.violation_count = self.rules, self.violations
            message.score = (self.rules - self.violations) / self.rules


def is_policy(source: str) -> bool:
    """Returns whether a resource name refers to a policy."""
    return "/policies/" in source


def find_field_sources(effective: EffectiveState, field: GovernedField) -> set[str]:
    """Returns the names of the resources that set a field or any of its keys.

    Files are generated from the component's release and configuration, so they inherit the sources of both.
    """
    version = field._replace(name=VERSION_FIELD)
    if field.name == FILES_FIELD:
        configuration = field._replace(name=CONFIGURATION_FIELD)
        return find_field_sources(effective, version) | find_field_sources(effective, configuration)
    # Declaring a version without a configuration implies an empty configuration.
    values = effective.contributions.get(field) or effective.contributions.get(version, ())
    by_key = contributions_by_key(values) if len(values) > 1 else {}
    return {contribution.source for contribution in (*values[-1:], *by_key.values())}


def find_drift_sources(effective: EffectiveState, differences: Iterable[DriftObject]) -> dict[str, set[str]]:
    """Returns the names of the resources that set each drifting field, keyed by `DriftObject.field`."""
    cached_sources = cache(lambda field: find_field_sources(effective, field))
    by_key = cache(lambda field: contributions_by_key(effective.contributions.get(field, ())))

    def sources(difference: DriftObject) -> set[str]:
        match difference.detail:
            case drift_pb2.ValueDrift(policy=policy):
                return {policy}
            case drift_pb2.PolicyDrift():
                expected_policy = get_policy_to_follow(effective)
                return {expected_policy.name} if expected_policy else set()
            case FieldDifference(path=path) if path in by_key(difference.governed):
                return {by_key(difference.governed)[path].source}
        return cached_sources(difference.governed)

    return {difference.field: sources(difference) for difference in differences}


class ComplianceChecker:
    """Checks the compliance of many nodes, flattening each distinct configuration only once."""

    def __init__(self) -> None:
        self._names_by_hash: dict[str, dict[Path, str]] = {}

    def check(
        self,
        effective: EffectiveState,
        fields: Iterable[GovernedField],
        severity_by_field: Mapping[str, drift_pb2.DriftSeverity],
        unknown: Collection[str],
        limits: Iterable[str],
    ) -> Compliance:
        """Computes a node's compliance.

        Args:
            effective: The node's merged state, with the source of each field.
            fields: The component fields that were compared.
            severity_by_field: The severity of each unwaived difference, by field path.
            unknown: The field paths that the node has not reported.
            limits: The names of the measured values that have limits.
        """
        rules: dict[str, bool] = {}
        for field in fields if effective.policies else ():
            rules.update(self._iter_rules(effective, field, severity_by_field, unknown))
        rules.update((f"{MEASURED_FIELD}.{name}", MEASURED_FIELD not in unknown) for name in limits)
        policies = tuple(sorted({policy.policy for policy in effective.policies}))
        checked_count = sum(rules.values())
        if severities := [severity for field, severity in severity_by_field.items() if rules.get(field)]:
            state = drift_pb2.COMPLIANCE_STATE_VIOLATING
            return Compliance(state, policies, checked_count, len(severities), max(severities))
        if checked_count < len(rules):
            return Compliance(drift_pb2.COMPLIANCE_STATE_UNKNOWN, policies)
        if not rules:
            return Compliance(drift_pb2.COMPLIANCE_STATE_NO_RULES, policies)
        return Compliance(drift_pb2.COMPLIANCE_STATE_COMPLIANT, policies, checked_count)

    def _iter_rules(
        self,
        effective: EffectiveState,
        field: GovernedField,
        differing_fields: Collection[str],
        unknown_fields: Collection[str],
    ) -> Iterator[tuple[str, bool]]:
        """Yields a (path, is_checkable) pair for each part of `field` that is set by a policy."""
        name, source_is_policy = str(field), [*map(is_policy, find_field_sources(effective, field))]
        if not any(source_is_policy):
            return
        is_known = name not in unknown_fields
        if field.name == VERSION_FIELD:
            yield name, is_known and str(field._replace(name=DIGEST_FIELD)) not in unknown_fields
        elif field.name != CONFIGURATION_FIELD:
            yield name, is_known
        elif name in differing_fields:
            # The node reported only a hash, so the differing key cannot be attributed to a policy or to the override.
            yield name, all(source_is_policy)
        else:
            keys = self._document_paths(field.containing_message(effective.desired).configuration)
            if not all(source_is_policy):
                by_key = contributions_by_key(effective.contributions[field]).items()
                keys = {
                    path: keys[path] for path, contribution in by_key if path in keys and is_policy(contribution.source)
                }
            yield from ((f"{name}.{key}", is_known) for key in keys.values())

    def _document_paths(self, document: Struct) -> dict[Path, str]:
        digest = compute_configuration_hash(document)
        if digest not in self._names_by_hash:
            self._names_by_hash[digest] = {path: format_path(path) for path in flatten_document(document)}
        return self._names_by_hash[digest]
