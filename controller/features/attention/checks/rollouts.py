"""Rollouts that do not continue."""

from __future__ import annotations

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import is_retired
from controller.fleet.rollout.runs import run_of
from federation.events.aspects import ROLLOUT_RUN
from souverix.v1 import attention_pb2

ROLLOUT_HELD = AttentionKind(
    attention_pb2.ATTENTION_KIND_ROLLOUT_HELD,
    weight=12,
    title="Rollout {id} does not continue",
    group="{count} rollouts of {domain} do not continue",
    group_step="get rollouts --domain {domain}",
)


@subject_check("runs")
def check_rollout(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Finds a rollout whose owner has recorded that it cannot proceed without a user."""
    facts, run = context.facts, run_of(domain, subject)
    if run is None or not run.is_owner or is_retired(facts, domain):
        return CheckResult()
    record = ROLLOUT_RUN.read(facts, domain, subject)
    if record is None or not record.is_stalled:
        return CheckResult()
    has_failures = any(wave.failed or wave.stuck or wave.silent for wave in record.waves)
    verb = "explain" if has_failures else "status"
    condition = Condition(
        ROLLOUT_HELD,
        domain,
        run.subject,
        Severity.MEDIUM,
        record.state_time.ToMilliseconds(),
        f"the rollout does not continue: {record.reason}",
        f"souverixctl rollout {verb} {domain}/{run.id}{' --job' if run.is_job else ''}",
    )
    return CheckResult((condition,))


@subject_check("jobruns")
def check_job(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Like `check_rollout`, for a job."""
    return check_rollout.evaluate(context, domain, subject)
