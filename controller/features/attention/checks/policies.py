"""Policies that need attention: aborted revisions, local pauses, brakes, restored secrets and obsolete zone patches."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from controller.features.attention.checks.rollouts import ROLLOUT_BLOCKED
from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.declared_secrets import find_replaced_secrets, iter_spec_secrets
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    get_declared_versions,
    get_policies_at_revisions,
    list_declared_fields,
    merge_policies,
)
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.brakes import iter_engaged_brakes
from controller.fleet.revisions.history import (
    REVISION_ASPECTS,
    PolicyHistory,
    get_policy_for_key,
    histories_in,
    histories_on_path,
    read_policy_history,
)
from controller.fleet.revisions.holds import is_manual
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.local_control import iter_local_stops
from controller.fleet.state_view import StateView, committed_state, get_authority_table, is_retired, summarize_names
from federation.events.aspects import DOMAIN_SPEC
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.component_versions import is_downgrade
from souverix.v1 import attention_pb2

#: Maximum number of secrets listed in a message.
MAX_LISTED_SECRETS: Final = 3

#: Maximum number of local pauses listed in a message.
MAX_LISTED_PAUSES: Final = 3

POLICY_DEGRADED = AttentionKind(
    attention_pb2.ATTENTION_KIND_POLICY_DEGRADED,
    weight=12,
    title="The rollout of policy {id} was aborted",
    group_title="{count} policies in {domain} have an aborted rollout",
    group_next_step="get rollouts --domain {domain}",
)
ENFORCED_POLICY_PAUSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ENFORCED_POLICY_PAUSED,
    weight=12,
    title="The enforced policy {id} is paused in a subdomain",
    group_title="{count} enforced policies in {domain} are paused in subdomains",
    group_next_step="get rollouts --domain {domain}",
)
SECRET_RESTORED = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRET_RESTORED,
    weight=15,
    title="Policy {id} reverted a secret to an earlier value",
    group_title="{count} policies in {domain} reverted a secret to an earlier value",
    group_next_step="get policies --domain {domain}",
)
ZONE_PATCH_OBSOLETE = AttentionKind(
    attention_pb2.ATTENTION_KIND_ZONE_PATCH_OBSOLETE,
    weight=3,
    title="The version override in policy {id} is no longer needed",
    group_title="{count} policies in {domain} have version overrides that are no longer needed",
    group_next_step="get policies --domain {domain}",
)


class PolicyTracker(Tracker):
    """Checks all policies, including deleted policies. A source is "{domain}/{policy}"."""

    def __init__(self, state_view: StateView) -> None:
        super().__init__(state_view)
        #: The sources that were zone patches when last evaluated, by domain. Only they depend on other policies.
        self._zone_patches: dict[str, set[str]] = {}

    @listens_to(Topic.AUTHORITY_CHANGES, Topic.NON_NODE_KEYS, DOMAIN_SPEC, *REVISION_ASPECTS)
    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Returns the changed policies and the related zone patches, or all related policies if a domain changed."""
        tree, state = get_authority_table(self.state_view), committed_state(self.state_view)
        changed_domains = {key.domain for key in applied.select_keys(DOMAIN_SPEC)}
        sources = self._policies_in(tree.list_related(changed_domains | applied.authority_domains))
        for owner, policy in dict.fromkeys(filter(None, map(get_policy_for_key, applied.non_node_keys()))):
            if owner in tree.records and owner in state.domains_of_subject.get(f"policies/{policy}", ()):
                sources.append(f"{owner}/{policy}")
        for domain in tree.list_related({key.domain for key in applied.select_keys(*REVISION_ASPECTS)}):
            sources += sorted(self._zone_patches.get(domain, ()))
        return sources

    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Returns all policies as "{domain}/{policy}"."""
        return self._policies_in(get_authority_table(self.state_view).records)

    def _policies_in(self, domains: Iterable[str]) -> list[str]:
        iter_subjects = committed_state(self.state_view).iter_subjects
        return [
            f"{domain}/{subject.partition('/')[2]}"
            for domain in domains
            for subject in iter_subjects(domain, "policies")
        ]

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks a policy for an aborted or locally paused rollout, reverted secrets and obsolete version overrides."""
        state_view, (owner, _, policy) = self.state_view, source.partition("/")
        if is_retired(state_view, owner):
            return CheckResult()
        # A disconnected zone knows about its own abort before the policy's domain does.
        is_inherited = owner in path_to(state_view, context.own_domain)
        history = read_policy_history(state_view, owner, policy, context.own_domain if is_inherited else owner)
        if _is_zone_patch(state_view, history):
            self._zone_patches.setdefault(owner, set()).add(source)
        elif owner in self._zone_patches:
            self._zone_patches[owner].discard(source)
        conditions = (
            *_check_degraded(history),
            *_check_local_pauses(state_view, history, context.own_domain),
            *_check_brakes(state_view, owner, policy),
            *_check_restored_secrets(history),
            *_check_zone_patch(state_view, history),
        )
        return CheckResult(conditions)


def _check_degraded(history: PolicyHistory) -> Iterator[Condition]:
    """Reports a policy whose current revision was aborted. A local abort says nothing about the policy as a whole."""
    current, stable = history.current, history.stable
    if current is not None and current.is_aborted and not current.decisions.local_stops:
        outcome = f"nodes roll back to {stable.id}" if stable else "there is no rollback target"
        if current.branches:
            outcome = "nodes keep the revisions that they ran before the merge"
        message = f"revision {current.id} was aborted, and {outcome}; fix the policy, undo the edit, or retry"
        since_ms = min(stop.time.ToMilliseconds() for stop in current.decisions.stops if stop.abort)
        yield _build_policy_condition(POLICY_DEGRADED, history, Severity.MEDIUM, since_ms, message, "rollout status")


def _check_local_pauses(state_view: StateView, history: PolicyHistory, own_domain: str) -> Iterator[Condition]:
    """Reports an enforced policy that users have paused in other subtrees than the one that contains `own_domain`.

    The item belongs to the policy's domain, so that those users cannot snooze it.
    """
    domain_rollout, own_path = (
        DomainRollout(history.owner, history.owner, history.subject),
        path_to(state_view, own_domain),
    )
    stops = [
        stop
        for stop, revision in iter_local_stops(state_view, domain_rollout)
        if isinstance(revision, Revision) and revision.spec.enforced
        if is_manual(stop) and stop.domain not in own_path
    ]
    if not stops:
        return
    places = sorted({f"{stop.domain} (by {stop.principal})" for stop in stops})
    message = (
        f"the rollout is paused in {summarize_names(places, MAX_LISTED_PAUSES)}, so nodes there do "
        "not get the enforced revision; ask that administrator to resume it"
    )
    since_ms = min(stop.time.ToMilliseconds() for stop in stops)
    yield _build_policy_condition(ENFORCED_POLICY_PAUSED, history, Severity.HIGH, since_ms, message, "rollout status")


def _check_brakes(state_view: StateView, owner: str, policy: str) -> Iterator[Condition]:
    """Reports each controller that has braked a policy. The item belongs to the domain that can release the brake."""
    for brake in iter_engaged_brakes(state_view, read_policy_history(state_view, owner, policy)):
        subject = f"policies/{policy}" if brake.domain == owner else f"policies/{owner}.{policy}"
        message = (
            f"revision {brake.rollout.revision} is braked: {brake.reason}; fix the policy, undo the edit, or retry"
        )
        next_step = f"souverixctl rollout status {owner}/{policy}"
        next_step += "" if brake.domain == owner else f" --in {brake.domain}"
        yield Condition(
            ROLLOUT_BLOCKED, brake.domain, subject, Severity.HIGH, brake.engaged_ms or 0, message, next_step
        )


def _check_restored_secrets(history: PolicyHistory) -> Iterator[Condition]:
    """Reports secrets that the target revision reverts to an already replaced value, as after an undo or abort."""
    if history.current is None or history.target is None:
        return
    if restored_secrets := find_replaced_secrets(history, set(iter_spec_secrets(history.target.spec))):
        since_ms = max(restored_secrets.values())
        message = (
            f"revision {history.target.id} delivers an earlier value of "
            f"{summarize_names(sorted(restored_secrets), MAX_LISTED_SECRETS)}; set a new value if the earlier "
            "value must no longer be used"
        )
        yield _build_policy_condition(SECRET_RESTORED, history, Severity.HIGH, since_ms, message, "rollout history")


def _is_zone_patch(state_view: StateView, history: PolicyHistory) -> bool:
    """Returns whether a policy outside the root domain declares nothing but versions."""
    spec = history.spec
    if spec is None or spec.enforced or spec.value_limits or spec.HasField("drift_rules"):
        return False
    has_only_versions = 0 < len(get_declared_versions(spec)) == len(list_declared_fields(spec))
    return has_only_versions and len(path_to(state_view, history.owner)) > 1


def _check_zone_patch(state_view: StateView, history: PolicyHistory) -> Iterator[Condition]:
    """Reports a policy whose version overrides are obsolete because the inherited stable revisions have caught up."""
    spec, current = history.spec, history.current
    if spec is None or current is None or not _is_zone_patch(state_view, history):
        return
    versions = get_declared_versions(spec)
    ancestors = path_to(state_view, history.owner)[:-1]
    # Skip revisions that were already stable when the patch was written, because it overrides them deliberately.
    stable_since_ms = {
        inherited_history.name: max(inherited_history.stable.time_ms, inherited_history.stable.stable_ms or 0)
        for domain in ancestors
        for inherited_history in histories_in(state_view, domain, history.owner)
        if inherited_history.stable and inherited_history.stable.id not in current.record.inherited_revisions
    }
    if not stable_since_ms:
        return
    other_policies = get_policies_at_revisions(
        (other_history, other_history.stable)
        for other_history in histories_on_path(state_view, history.owner)
        if other_history.name != history.name
    )
    since_ms = current.time_ms
    for field, version in versions.items():
        declaring_policies = [policy for policy in other_policies if field in get_declared_versions(policy.spec)]
        inherited_ms = [
            stable_since_ms[other_history.name]
            for other_history in declaring_policies
            if other_history.name in stable_since_ms
        ]
        if not inherited_ms:
            return
        versions_without_patch = _get_effective_versions(declaring_policies, spec.tags, field.component)
        if not all(fallback == version or is_downgrade(fallback, version) for fallback in versions_without_patch):
            return
        since_ms = max(since_ms, *inherited_ms)
    version_list = ", ".join(f"{field.component} {version}" for field, version in versions.items())
    message = (
        f"the inherited policies now provide at least {version_list}; delete this policy to use the "
        "inherited versions again"
    )
    yield _build_policy_condition(ZONE_PATCH_OBSOLETE, history, Severity.LOW, since_ms, message, "delete policy")


def _get_effective_versions(policies: Sequence[PolicyAtRevision], tags: Iterable[str], component: str) -> Iterator[str]:
    """For each policy, yields the merged component version for a node that has both `tags` and that policy's tags."""
    for policy in policies:
        node_tags = {*tags, *policy.spec.tags}
        merged_state = merge_policies(
            [candidate for candidate in policies if node_tags.issuperset(candidate.spec.tags)]
        )
        yield merged_state.desired.components[component].target_version


def _build_policy_condition(
    kind: AttentionKind, history: PolicyHistory, severity: Severity, since_ms: int, message: str, command: str
) -> Condition:
    next_step = f"souverixctl {command} {history.owner}/{history.policy}"
    return Condition(kind, history.owner, history.subject, severity, since_ms, message, next_step)
