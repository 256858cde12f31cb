"""Policies that need attention: aborted revisions, restored secrets and obsolete zone patches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.declared_secrets import find_replaced_secrets, iter_spec_secrets
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    get_declared_versions,
    list_declared_fields,
    merge_policies,
    policies_at_revisions,
)
from controller.fleet.domain_rules import path_to
from controller.fleet.facts import (
    Facts,
    committed_state,
    get_authority_table,
    is_retired,
    summarize_names,
)
from controller.fleet.revisions.history import (
    REVISION_ASPECTS,
    PolicyHistory,
    histories_along,
    histories_in,
    history_of,
)
from federation.events.aspects import DOMAIN_SPEC
from federation.state.applied import AppliedCommit
from souverix.v1 import attention_pb2
from souverix.versions import is_downgrade

#: How many secrets a message names.
NAMED_SECRETS: Final = 3

POLICY_DEGRADED = AttentionKind(
    attention_pb2.ATTENTION_KIND_POLICY_DEGRADED,
    weight=12,
    title="The rollout of policy {id} was aborted",
    group="{count} policies of {domain} have an aborted rollout",
    group_step="get rollouts --domain {domain}",
)
SECRET_RESTORED = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRET_RESTORED,
    weight=15,
    title="Policy {id} has restored a replaced secret",
    group="{count} policies of {domain} have restored a replaced secret",
    group_step="get policies --domain {domain}",
)
ZONE_PATCH_OBSOLETE = AttentionKind(
    attention_pb2.ATTENTION_KIND_ZONE_PATCH_OBSOLETE,
    weight=3,
    title="The inherited version has caught up with policy {id}",
    group="{count} policies of {domain} patch a version that is now inherited",
    group_step="get policies --domain {domain}",
)


class Policies(Tracker):
    """Checks policies, including deleted ones. Its sources are "{domain}/{policy}"."""

    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        """See `Tracker.touched`. A zone can abort an inherited policy, and a zone patch depends on inherited ones."""
        if applied.authority_changed:
            return self.everything()
        changed = {key.domain for key in applied.of(*REVISION_ASPECTS, DOMAIN_SPEC)}
        tree = get_authority_table(self.facts)
        related = ((*path_to(self.facts, each), *tree.subtree_of(each)) for each in changed)
        return self._policies_in(set[str]().union(*related))

    def everything(self) -> Iterable[str]:
        """See `Tracker.everything`."""
        return self._policies_in(get_authority_table(self.facts).records)

    def _policies_in(self, domains: Iterable[str]) -> list[str]:
        subjects_of = committed_state(self.facts).subjects_of
        return [
            f"{d}/{each.partition('/')[2]}" for d in domains for each in subjects_of(d, "policies")
        ]

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """See `Tracker.evaluate`."""
        facts, (owner, _, policy) = self.facts, source.partition("/")
        if is_retired(facts, owner):
            return CheckResult()
        # A disconnected zone knows about its own abort before the policy's domain does.
        is_inherited = owner in path_to(facts, context.own_domain)
        history = history_of(facts, owner, policy, context.own_domain if is_inherited else owner)
        conditions = (
            *_check_degraded(history),
            *_check_restored_secrets(history),
            *_check_zone_patch(facts, history),
        )
        return CheckResult(conditions)


def _check_degraded(history: PolicyHistory) -> Iterator[Condition]:
    current, stable = history.current, history.stable
    if current is not None and current.is_aborted:
        outcome = f"nodes roll back to {stable.id}" if stable else "there is no rollback target"
        message = f"revision {current.id} was aborted, and {outcome}; fix the policy, undo the edit, or retry"
        since_ms = min(stop.time.ToMilliseconds() for stop in current.marks.stops if stop.abort)
        yield _condition(
            POLICY_DEGRADED, history, Severity.MEDIUM, since_ms, message, "rollout status"
        )


def _check_restored_secrets(history: PolicyHistory) -> Iterator[Condition]:
    """Finds secrets in the target that a retained revision had replaced. An undo, a revert or an abort can do this."""
    if history.current is None or history.target is None:
        return
    if restored := find_replaced_secrets(history, set(iter_spec_secrets(history.target.spec))):
        since_ms = max(restored.values())
        message = (
            f"revision {history.target.id} delivers an earlier value of {summarize_names(sorted(restored), NAMED_SECRETS)}; "
            "set a new value if the earlier one must no longer be used"
        )
        yield _condition(
            SECRET_RESTORED, history, Severity.HIGH, since_ms, message, "rollout history"
        )


def _check_zone_patch(facts: Facts, history: PolicyHistory) -> Iterator[Condition]:
    """Finds a policy that declares only versions, all of which the inherited stable revisions have since reached."""
    spec, current = history.spec, history.current
    if (
        spec is None
        or current is None
        or spec.enforced
        or spec.value_limits
        or spec.HasField("drift_rules")
    ):
        return
    versions = get_declared_versions(spec)
    if not versions or len(versions) != len(list_declared_fields(spec)):
        return
    ancestors = path_to(facts, history.owner)[:-1]
    # A patch overrides on purpose the revisions that its writer knew to be stable.
    stable_since_ms = {
        each.name: max(each.stable.time_ms, each.stable.stable_ms or 0)
        for domain in ancestors
        for each in histories_in(facts, domain, history.owner)
        if each.stable and each.stable.id not in current.record.inherited_revisions
    }
    if not stable_since_ms:
        return
    others = policies_at_revisions(
        (e, e.stable) for e in histories_along(facts, history.owner) if e.name != history.name
    )
    since_ms = current.time_ms
    for field, version in versions.items():
        declaring = [each for each in others if field in get_declared_versions(each.spec)]
        inherited_ms = [stable_since_ms[e.name] for e in declaring if e.name in stable_since_ms]
        if not inherited_ms:
            return
        uncovered = _versions_for(declaring, spec.tags, field.component)
        if not all(each == version or is_downgrade(each, version) for each in uncovered):
            return
        since_ms = max(since_ms, *inherited_ms)
    patched = ", ".join(f"{field.component} {version}" for field, version in versions.items())
    message = f"the inherited policies now provide at least {patched}; delete this policy to follow them again"
    yield _condition(ZONE_PATCH_OBSOLETE, history, Severity.LOW, since_ms, message, "delete policy")


def _versions_for(
    policies: Sequence[PolicyAtRevision], tags: Iterable[str], component: str
) -> Iterator[str]:
    """Yields the version that `policies` give a node with `tags` and the tags of each policy in turn."""
    for policy in policies:
        node_tags = {*tags, *policy.spec.tags}
        merged = merge_policies([e for e in policies if node_tags.issuperset(e.spec.tags)])
        yield merged.desired.components[component].target_version


def _condition(
    kind: AttentionKind,
    history: PolicyHistory,
    severity: Severity,
    since_ms: int,
    message: str,
    command: str,
) -> Condition:
    step = f"souverixctl {command} {history.owner}/{history.policy}"
    return Condition(kind, history.owner, history.subject, severity, since_ms, message, step)
