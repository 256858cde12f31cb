"""Detects blocked rollouts."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.revisions.sites import has_manual_link
from controller.fleet.rollouts.domain_rollouts import DomainRollout, iter_owner_rollouts, parse_record_subject
from controller.fleet.state_view import committed_state, exists, is_retired
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.v1 import attention_pb2

ROLLOUT_BLOCKED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ROLLOUT_BLOCKED,
    weight=12,
    title="Rollout {id} is blocked",
    group_title="{count} rollouts in {domain} are blocked",
    group_next_step="get rollouts --domain {domain}",
)


class BlockedRolloutTracker(Tracker):
    """Tracks rollouts that need user action to proceed, in their own domain or in an air-gapped site.

    A source is the domain of a domain rollout and the name of its policy or job, separated by a space.
    """

    @listens_to(Topic.NON_NODE_KEYS)
    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the domain rollouts that a commit changed."""
        for domain, subject, _ in applied.non_node_keys():
            if subject.startswith("jobs/"):
                yield from self._iter_sources(DomainRollout(domain, domain, subject))
            elif domain_rollout := parse_record_subject(domain, subject):
                # Any domain's record can be a site's, or replace one that was.
                yield f"{domain} {domain_rollout.name}"

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields the domain rollouts of all policies and jobs in their own domains and in their sites."""
        for domain_rollout in iter_owner_rollouts(committed_state(self.state_view)):
            yield from self._iter_sources(domain_rollout)

    def _iter_sources(self, domain_rollout: DomainRollout) -> Iterator[str]:
        state = committed_state(self.state_view)
        writers = state.domains_of_subject.get(domain_rollout.key_in(domain_rollout.owner).subject, ())
        sites = (domain for domain in writers if has_manual_link(state.authority, domain))
        return (f"{domain} {domain_rollout.name}" for domain in sorted({domain_rollout.owner, *sites}))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks whether the domain rollout `source` is blocked. Only the lead domain flags it."""
        domain, _, name = source.partition(" ")
        _, owner, subject = name.split("/", 2)
        state_view, domain_rollout = context.state_view, DomainRollout(domain, owner, subject)
        record = domain_rollout.key_in(domain).read(state_view)
        is_deleted = is_retired(state_view, domain) or (
            domain_rollout.is_job and not exists(state_view, owner, subject)
        )
        if record is None or not record.is_stalled or is_deleted:
            return CheckResult()
        share_id = domain_rollout.id if domain_rollout.is_owner else f"{owner}.{domain_rollout.id}"
        condition = Condition(
            ROLLOUT_BLOCKED,
            domain,
            f"{subject.partition('/')[0]}/{share_id}",
            Severity.MEDIUM,
            record.state_time.ToMilliseconds(),
            f"the rollout is blocked: {record.reason}",
            f"souverixctl rollout status {owner}/{domain_rollout.id}{' --job' if domain_rollout.is_job else ''}",
        )
        return CheckResult((condition,))
