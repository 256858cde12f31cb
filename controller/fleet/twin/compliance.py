"""Compliance: how many of the rules that policies set a node fulfils. It is a view of the node's drift."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from controller.fleet.twin.configuration_drift import Path, fields_of, spell_path
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD, MEASURED_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import EffectiveState, GovernedField, policy_to_follow
from controller.fleet.twin.software_drift import DIGEST_FIELD
from controller.fleet.twin.sources import contributions_by_key
from souverix.v1 import drift_pb2

_CONFIGURATION = GovernedField(CONFIGURATION_FIELD)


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
    """Returns the names of the resources that decide a field, or any of its keys."""
    steps = effective.steps.get(field, ())
    by_key = contributions_by_key(steps) if len(steps) > 1 else {}
    return {step.source for step in (*steps[-1:], *by_key.values())}


def sources_of_files(effective: EffectiveState, component: str) -> set[str]:
    """Returns the resources that decide a component's files. They are made from its release and its configuration."""
    name = component if component in effective.desired.components else ""
    version, configuration = (GovernedField(e, name) for e in (VERSION_FIELD, CONFIGURATION_FIELD))
    return sources_of(effective, version) | sources_of(effective, configuration)


class ComplianceChecker:
    """Checks many nodes. A configuration that they share is read only once."""

    def __init__(self) -> None:
        self._names_by_hash: dict[str, dict[Path, str]] = {}

    def check(
        self,
        effective: EffectiveState,
        differing: Mapping[str, drift_pb2.DriftSeverity],
        unknown: Collection[str],
        files: Mapping[str, str],
        limits: Iterable[str],
    ) -> Compliance:
        """Returns the compliance of a node. `differing` has the severity of each field that differs without a waiver.
        `unknown` and `files` are as in `NodeDrift`. `limits` names the measured values that have one.
        """
        rules = dict(self._declared_rules(effective, differing, unknown))
        rules.update((f"{MEASURED_FIELD}.{name}", MEASURED_FIELD not in unknown) for name in limits)
        for field, component in files.items():
            if any(map(is_policy, sources_of_files(effective, component))):
                rules[field] = True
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

    def _declared_rules(
        self, effective: EffectiveState, differing: Collection[str], unknown: Collection[str]
    ) -> Iterator[tuple[str, bool]]:
        """Yields the fields that policies decide, each with whether it can be checked."""
        for field in effective.steps if effective.policies else ():
            name = str(field)
            is_known = name not in unknown
            if field == _CONFIGURATION:
                yield from ((each, is_known) for each in self._configuration_rules(effective))
                continue
            by_policy = [*map(is_policy, sources_of(effective, field))]
            if field.name == VERSION_FIELD and str(field._replace(name=DIGEST_FIELD)) in unknown:
                is_known = False
            if any(by_policy) and field.name != "constraints":
                # Of another component's configuration, only the hash is reported. It does not say whose key differs.
                yield name, is_known and (all(by_policy) or name not in differing)

    def _configuration_rules(self, effective: EffectiveState) -> Iterable[str]:
        """Returns the fields of the node's own configuration that policies decide."""
        steps, desired = effective.steps[_CONFIGURATION], effective.desired
        by_policy = [is_policy(step.source) for step in steps]
        if not any(by_policy):
            return ()
        if (names := self._names_by_hash.get(desired.config_hash)) is None:
            names = self._names_by_hash[desired.config_hash] = {
                path: f"{CONFIGURATION_FIELD}.{spell_path(path)}"
                for path in fields_of(desired.configuration)
            }
        if all(by_policy):
            return names.values()
        decided = contributions_by_key(steps).items()
        return [names[keys] for keys, step in decided if keys in names and is_policy(step.source)]
