"""Admission checks that enforce the supply policy on records that specify a version.

`controller/fleet/supply/policy_evaluator.py` determines which software is verified.
"""

from controller.fleet.desired.effective import StateDeclaration, get_declared_versions
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.trust import UNSUPPORTED_POLICY, effective_policy, is_enforceable
from controller.rpc.admission.change import RecordChange
from federation.errors import NotVerified, VersionSkew
from souverix.v1.artifact_pb2 import ArtifactSpec


def check_versions(change: RecordChange[StateDeclaration]) -> None:
    """Raises `NotVerified` if a policy or node override adds a version that the supply policy does not allow.

    A version that is already in the spec may remain there, but is not delivered to nodes.
    """
    supply_policy, domain = _supply_policy(change), change.key.domain
    old, new = change.old, change.new
    old_versions = get_declared_versions(old) if old is not None else {}
    for declared, version in get_declared_versions(new).items() if new is not None else ():
        component = declared.component
        if old_versions.get(declared) == version:
            continue
        _require_enforceable_policy(change)
        if not supply_policy.admits(domain, version, component):
            coverage = supply_policy.coverage(domain, version, component)
            raise NotVerified(
                f"the supply policy of domain {domain} admits only verified software: {coverage.message}",
                domain=domain,
                version=version,
                artifact=coverage.artifact,
            )


def check_artifact(change: RecordChange[ArtifactSpec]) -> None:
    """Raises `VersionSkew` if an artifact is written under a supply policy that this controller cannot enforce."""
    if change.new is not None:
        _require_enforceable_policy(change)


def _require_enforceable_policy(change: RecordChange) -> None:
    """Fails closed in every enforcement mode, because a setting such as the severity limit applies in all of them."""
    domain = change.key.domain
    if not is_enforceable(effective_policy(change.after, domain).requirements):
        raise VersionSkew(
            f"cannot admit new software in domain {domain}: {UNSUPPORTED_POLICY}",
            domain=domain,
            next_step=f"upgrade {change.after.identity.controller}, or remove these settings",
        )


def _supply_policy(change: RecordChange) -> SupplyPolicyEvaluator:
    return change.memoize(SupplyPolicyEvaluator, lambda: SupplyPolicyEvaluator(change.after, change.after.wall_ms))
