"""Detects blocked rollouts."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.revisions.sites import has_manual_link
from controller.fleet.rollouts.runs import DomainRun, iter_owner_runs, parse_run_subject
from controller.fleet.state_view import committed_state, exists, is_retired
from federation.state.applied import AppliedCommit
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

    A source is the domain of a run and the name of its policy or job, separated by a space.
    """

    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the runs that a commit changed."""
        for domain, subject, _ in applied.non_node_keys():
            if subject.startswith("jobs/"):
                yield from self._iter_sources(DomainRun(domain, domain, subject))
            elif run := parse_run_subject(domain, subject):
                # Any domain's record can be a site's, or replace one that was.
                yield f"{domain} {run.name}"

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields the runs of all policies and jobs in their own domains and in their sites."""
        for run in iter_owner_runs(committed_state(self.state_view)):
            yield from self._iter_sources(run)

    def _iter_sources(self, run: DomainRun) -> Iterator[str]:
        state = committed_state(self.state_view)
        writers = state.domains_of_subject.get(run.key_in(run.owner).subject, ())
        sites = (domain for domain in writers if has_manual_link(state.authority, domain))
        return (f"{domain} {run.name}" for domain in sorted({run.owner, *sites}))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks whether the run `source` is blocked. Only the domain that leads a run flags it."""
        domain, _, name = source.partition(" ")
        _, owner, subject = name.split("/", 2)
        state_view, run = context.state_view, DomainRun(domain, owner, subject)
        record = run.key_in(domain).read(state_view)
        is_deleted = is_retired(state_view, domain) or (run.is_job and not exists(state_view, owner, subject))
        if record is None or not record.is_stalled or is_deleted:
            return CheckResult()
        share_id = run.id if run.is_owner else f"{owner}.{run.id}"
        condition = Condition(
            ROLLOUT_BLOCKED,
            domain,
            f"{subject.partition('/')[0]}/{share_id}",
            Severity.MEDIUM,
            record.state_time.ToMilliseconds(),
            f"the rollout is blocked: {record.reason}",
            f"souverixctl rollout status {owner}/{run.id}{' --job' if run.is_job else ''}",
        )
        return CheckResult((condition,))
