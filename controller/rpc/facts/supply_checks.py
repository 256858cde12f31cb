"""The supply policy for writes: the checks of `rules.py` for facts that name a version. Each raises `NotVerified`.

`controller/fleet/supply/admission_policy.py` decides what is verified.
"""

from __future__ import annotations

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.admitted_content import names_software, why_not_admitted
from controller.fleet.twin.effective import Level, component_type_of, versions_in
from controller.rpc.facts.change import FactChange
from federation.errors import NotVerified
from federation.state.scan import Scan
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, policy_pb2, rollout_pb2
from souverix.v1.artifact_pb2 import ENFORCEMENT_MODE_ENFORCE
from souverix.v1.command_pb2 import ApplyConfig


def check_desired_state(change: FactChange[node_pb2.DesiredState]) -> None:
    """Refuses a new version for a node that its domain does not admit."""
    domain, subject, _ = change.key
    if _supply_policy(change).mode(domain) == ENFORCEMENT_MODE_ENFORCE:
        _check_versions(
            change, change.old, change.new, component_type_of(change.after, domain, subject)
        )


def check_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """Refuses a new version in a policy that its domain does not admit."""
    _check_versions(change, change.old, change.new)


def check_rollout(change: FactChange[rollout_pb2.RolloutSpec]) -> None:
    """Refuses a rollout of a version or a content that its domain does not admit."""
    if change.new is not None:
        _check_versions(change, None, change.new.target)
        _check_content(change, change.new.action.apply_config, "")


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """Refuses a command with a version or a content that is not admitted for one of its nodes."""
    if names_software(change.written.action):
        domain, facts = change.key.domain, Scan(change.after.state)
        components = {
            component_type_of(facts, domain, f"nodes/{node}") for node in change.written.nodes
        }
        for component in sorted(components):
            _check_content(change, change.written.action.apply_config, component)


def _check_content(change: FactChange, apply: ApplyConfig, own_component: str) -> None:
    if reason := why_not_admitted(_supply_policy(change), change.key.domain, own_component, apply):
        raise NotVerified(reason, domain=change.key.domain)


def _check_versions(
    change: FactChange, old: Level | None, new: Level | None, own_type: str = ""
) -> None:
    """A version that is declared already may stay: it is held back where it would apply."""
    supply_policy, domain = _supply_policy(change), change.key.domain
    old_versions = versions_in(old) if old is not None else {}
    for declared, version in versions_in(new).items() if new is not None else ():
        component = declared.component or own_type
        if old_versions.get(declared) != version and not supply_policy.admits(
            domain, version, component
        ):
            coverage = supply_policy.coverage(domain, version, component)
            raise NotVerified(
                f"the supply policy of domain {domain} admits only verified software: {coverage.message}",
                domain=domain,
                version=version,
                artifact=coverage.artifact,
            )


def _supply_policy(change: FactChange) -> AdmissionPolicy:
    return change.once(AdmissionPolicy, lambda: AdmissionPolicy(change.after, change.after.wall_ms))
