"""Detects blocked rollouts."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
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
    """Tracks rollouts that need user action to proceed. A source is a policy or job name."""

    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the names of the policies and jobs whose rollout a commit changed."""
        for domain, subject, _ in applied.non_node_keys():
            run = (
                DomainRun(domain, domain, subject)
                if subject.startswith("jobs/")
                else parse_run_subject(domain, subject)
            )
            if run is not None and run.is_owner:
                yield run.name

    def all_sources(self) -> Iterator[str]:
        """Returns the names of all policies and jobs that have a rollout."""
        return (run.name for run in iter_owner_runs(committed_state(self.state_view)))

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks whether the rollout of the policy or job `source` is blocked."""
        _, domain, subject = source.split("/", 2)
        state_view, run = context.state_view, DomainRun(domain, domain, subject)
        record = run.key_in(domain).read(state_view)
        is_deleted = is_retired(state_view, domain) or (
            run.is_job and not exists(state_view, domain, subject)
        )
        if record is None or not record.is_stalled or is_deleted:
            return CheckResult()
        condition = Condition(
            ROLLOUT_BLOCKED,
            domain,
            subject,
            Severity.MEDIUM,
            record.state_time.ToMilliseconds(),
            f"the rollout is blocked: {record.reason}",
            f"souverixctl rollout status {domain}/{run.id}{' --job' if run.is_job else ''}",
        )
        return CheckResult((condition,))
