"""Compliance: how many of the rules that policies set a node fulfils. It is a view of the node's drift."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import NamedTuple

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import (
    FieldDifference,
    Path,
    configuration_hash,
    flatten_document,
    format_path,
)
from controller.fleet.desired.effective import EffectiveState, GovernedField, policy_to_follow
from controller.fleet.desired.sources import contributions_by_key
from controller.fleet.drift_waivers import CONFIGURATION_FIELD, MEASURED_FIELD, VERSION_FIELD
from controller.fleet.supply.config_files import FILES_FIELD
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.software_drift import DIGEST_FIELD
from souverix.v1 import drift_pb2


class Compliance(NamedTuple):
    """The fields of `souverix.v1.Compliance` from which the score follows, and the worst violation."""

    state: int
    policies: tuple[str, ...]
    rules: int = 0
    violations: int = 0
    severity: drift_pb2.DriftSeverity = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED

    def fill(self, message: drift_pb2.Compliance) -> None:
        """Fills an empty message."""
        message.state = self.state  # type: ignore[assignment]
        message.policies.extend(self.policies)
        if self.rules:
            message.rule_count, message.violation_count = self.rules, self.violations
            message.score = (self.rules - self.violations) / self.rules


def is_policy(source: str) -> bool:
    """Tells whether the name of a resource is that of a policy."""
    return "/policies/" in source


def sources_of(effective: EffectiveState, field: GovernedField) -> set[str]:
    """Returns the names of the resources that decide a field or any of its keys.

    Files are generated from the component's release and configuration, so they have the sources of both.
    """
    version = field._replace(name=VERSION_FIELD)
    if field.name == FILES_FIELD:
        configuration = field._replace(name=CONFIGURATION_FIELD)
        return sources_of(effective, version) | sources_of(effective, configuration)
    # A version that is declared without a configuration implies an empty one.
    values = effective.contributions.get(field) or effective.contributions.get(version, ())
    by_key = contributions_by_key(values) if len(values) > 1 else {}
    return {each.source for each in (*values[-1:], *by_key.values())}


def sources_of_differences(
    effective: EffectiveState, differences: Iterable[DriftObject]
) -> dict[str, set[str]]:
    """Returns the names of the resources that decide each differing field, by `DriftObject.field`."""
    of_field = cache(lambda field: sources_of(effective, field))
    by_key = cache(lambda field: contributions_by_key(effective.contributions.get(field, ())))

    def sources(difference: DriftObject) -> set[str]:
        match difference.detail:
            case drift_pb2.ValueDrift(policy=policy):
                return {policy}
            case drift_pb2.PolicyDrift():
                followed = policy_to_follow(effective)
                return {followed.name} if followed else set()
            case FieldDifference(path=path) if path in by_key(difference.governed):
                return {by_key(difference.governed)[path].source}
        return of_field(difference.governed)

    return {each.field: sources(each) for each in differences}


class ComplianceChecker:
    """Checks many nodes. A configuration that they share is read only once."""

    def __init__(self) -> None:
        self._names_by_hash: dict[str, dict[Path, str]] = {}

    def check(
        self,
        effective: EffectiveState,
        fields: Iterable[GovernedField],
        differing: Mapping[str, drift_pb2.DriftSeverity],
        unknown: Collection[str],
        limits: Iterable[str],
    ) -> Compliance:
        """Returns the compliance of a node.

        `fields` are the compared component fields, and `differing` has the severity of each difference without a
        waiver. `unknown` is as in `NodeDrift`. `limits` names the measured values that have a limit.
        """
        rules: dict[str, bool] = {}
        for field in fields if effective.policies else ():
            rules.update(self._rules_in(effective, field, differing, unknown))
        rules.update((f"{MEASURED_FIELD}.{name}", MEASURED_FIELD not in unknown) for name in limits)
        policies = tuple(sorted({each.policy for each in effective.policies}))
        checked = sum(rules.values())
        if violated := [severity for field, severity in differing.items() if rules.get(field)]:
            state = drift_pb2.COMPLIANCE_STATE_VIOLATING
            return Compliance(state, policies, checked, len(violated), max(violated))
        if checked < len(rules) or (effective.desired.policy and not policy_to_follow(effective)):
            return Compliance(drift_pb2.COMPLIANCE_STATE_UNKNOWN, policies)
        if not rules:
            return Compliance(drift_pb2.COMPLIANCE_STATE_NO_RULES, policies)
        return Compliance(drift_pb2.COMPLIANCE_STATE_COMPLIANT, policies, checked)

    def _rules_in(
        self,
        effective: EffectiveState,
        field: GovernedField,
        differing: Collection[str],
        unknown: Collection[str],
    ) -> Iterator[tuple[str, bool]]:
        """Yields the parts of a field that policies decide, each with whether it can be checked."""
        name, by_policy = str(field), [*map(is_policy, sources_of(effective, field))]
        if not any(by_policy):
            return
        is_known = name not in unknown
        if field.name == VERSION_FIELD:
            yield name, is_known and str(field._replace(name=DIGEST_FIELD)) not in unknown
        elif field.name != CONFIGURATION_FIELD:
            yield name, is_known
        elif name in differing:
            # Only the hash was reported, which does not tell whose key differs.
            yield name, all(by_policy)
        else:
            keys = self._keys_of(field.holder_in(effective.desired).configuration)
            if not all(by_policy):
                by_key = contributions_by_key(effective.contributions[field]).items()
                keys = {p: keys[p] for p, each in by_key if p in keys and is_policy(each.source)}
            yield from ((f"{name}.{key}", is_known) for key in keys.values())

    def _keys_of(self, document: Struct) -> dict[Path, str]:
        digest = configuration_hash(document)
        if digest not in self._names_by_hash:
            self._names_by_hash[digest] = {
                path: format_path(path) for path in flatten_document(document)
            }
        return self._names_by_hash[digest]
