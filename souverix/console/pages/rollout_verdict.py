"""Answers the rollout page's two questions: whether it is safe to advance, and where the rollout is waiting."""

from collections.abc import Sequence
from typing import NamedTuple

from souverix.client.rollouts import (
    count_updated_nodes,
    count_wave_nodes,
    describe_normal_progress,
    is_job,
    list_problems,
)
from souverix.console.display import enum_label
from souverix.v1.rollout_pb2 import ExplainRolloutResponse, Rollout, RolloutProgress, RolloutWaveCounts

_ADVICE = {
    "safe": ("Safe to advance", "good"),
    "wait": ("Not safe to advance yet", "warn"),
    "unsafe": ("Not safe to advance", "bad"),
}
_UNKNOWN = ("Unknown whether it is safe to advance", "")

#: The domain statuses that a rollout waits for, by rollout state. The first group that has domains applies. For
#: example, a disconnected domain does not delay a wave in which other domains are still updating.
_AWAITED_STATUSES: dict[str, list[tuple[str, ...]]] = {
    "running": [("updating", "queued"), ("held",), ("unreachable", "air-gapped", "failed")],
    "tail": [("updating", "queued", "held", "unreachable", "air-gapped", "failed")],
    "paused": [("failed",)],
}


class Verdict(NamedTuple):
    """Whether a rollout is safe to advance, and why."""

    headline: str
    #: The CSS class of the headline: "good", "warn", "bad" or empty.
    tone: str
    reasons: Sequence[str]


class Wait(NamedTuple):
    """Where a rollout is waiting."""

    #: The domains that the rollout is waiting for.
    rows: Sequence[RolloutProgress]
    #: The number of the wave, from 1. It is 0 if the rollout is not waiting in one particular wave.
    wave: int


def build_verdict(rollout: Rollout, report: ExplainRolloutResponse) -> Verdict:
    """Words the controller's advice. A rollout without advice, such as a domain's share, is never called safe."""
    state, advice = enum_label(rollout, "state"), enum_label(report, "advice")
    own_reasons = [rollout.reason] if rollout.reason else []
    reasons = list(report.reasons) or own_reasons
    if state == "aborted":
        if not (is_job(rollout) or rollout.share_domain):
            own_reasons.append("the policy is degraded until you edit, undo or retry it")
        subject = "job" if is_job(rollout) else "revision"
        return Verdict(f"The {subject} was aborted", "bad", own_reasons)
    if state == "expired":
        return Verdict("The job reached its deadline", "warn", reasons)
    if state == "blocked":
        return Verdict("The rollout is blocked", "bad", own_reasons)
    if state == "completed":
        is_confirmed = advice in ("", "safe") and all(
            row.status == "done" and not row.last_known for row in report.progress
        )
        return Verdict("The rollout is complete", "good" if is_confirmed else "", reasons)
    if rollout.awaits_approval and state == "waiting":
        return Verdict("Cannot advance without approval", "warn", reasons)
    if not rollout.HasField("strategy"):
        return Verdict("This policy has no waves to advance", "", reasons)
    if state == "paused":
        cause = rollout.reason or f"the rollout was paused in {rollout.domain}"
        # The first reason repeats the pause, unless it reports failures that came later.
        has_new_failures = advice == "unsafe" and reasons[0] not in cause
        reasons = [cause, *reasons[0 if has_new_failures else 1 :]]
        if advice != "unsafe":
            return Verdict("Cannot advance until it is resumed", "warn", reasons)
    if rollout.share_domain:
        reasons.append(f"Safety is assessed only for the full rollout in {rollout.domain}")
        return Verdict(*_summarize_share(rollout.share_domain, report.progress), reasons)
    if progress := describe_normal_progress(rollout, report):
        return Verdict(progress, "", reasons)
    problems = ", and ".join(list_problems(rollout, report))
    return Verdict(*_ADVICE.get(advice, _UNKNOWN), [problems, *reasons] if problems else reasons)


def _summarize_share(domain: str, rows: Sequence[RolloutProgress]) -> tuple[str, str]:
    """Returns the headline and tone for an inherited rollout, based only on the nodes of a domain's subtree."""
    statuses = {row.status for row in rows}
    if "failed" in statuses:
        return f"Nodes have failed in {domain}", "bad"
    if any(row.last_known for row in rows):
        return f"No failures known in {domain}, but the data is not current", ""
    if not rows:
        return f"No selected nodes are known in {domain}", ""
    if statuses == {"done"}:
        return f"Finished in {domain} without failures", "good"
    if statuses <= {"done", "pending"}:
        return f"Waiting for a later wave in {domain}", ""
    return f"No failures in {domain} so far", ""


def find_wait(rollout: Rollout, report: ExplainRolloutResponse) -> Wait | None:
    """Returns where a rollout is waiting, or None if it is not waiting for any of the report's domains."""
    state = enum_label(rollout, "state")
    candidates = [row for row in report.progress if not _is_idle_in_open_waves(rollout, row)]
    for statuses in _AWAITED_STATUSES.get(state, ()):
        if rows := [row for row in candidates if row.status in statuses]:
            waves = filter(None, (row.example.wave or _find_unfinished_wave(row) for row in rows))
            has_waves = bool(rollout.strategy.waves) and state != "tail"
            return Wait(rows, min(waves, default=0) if has_waves else 0)
    return None


def _find_unfinished_wave(row: RolloutProgress) -> int:
    """Returns the number of a domain's first wave that has nodes left to update, or 0."""
    return next((number for number, cell in enumerate(row.waves, 1) if not _are_updated([cell])), 0)


def _is_idle_in_open_waves(rollout: Rollout, row: RolloutProgress) -> bool:
    """Returns whether a domain is unreachable, but has nothing to update until a later wave opens."""
    is_staging = enum_label(rollout, "state") == "running"
    open_waves = row.waves[: max(1, rollout.released_waves)]
    return is_staging and row.status == "unreachable" and _are_updated(open_waves)


def _are_updated(cells: Sequence[RolloutWaveCounts]) -> bool:
    return all(count_updated_nodes(cell) == count_wave_nodes(cell) for cell in cells)


def describe_waves(rollout: Rollout, report: ExplainRolloutResponse) -> list[str]:
    """Returns a label for the state of each wave, including the last wave of remaining nodes."""
    labels = [""] * (len(rollout.strategy.waves) + 1)
    is_staging = enum_label(rollout, "state") in ("running", "paused")
    # The rollout's own counts omit air-gapped sites.
    rows = [rollout.waves, *(row.waves for row in report.progress)]
    for index in range(len(labels)):
        cells = [waves[index] for waves in rows if index < len(waves)]
        if not any(map(count_wave_nodes, cells)):
            continue
        if _are_updated(cells):
            labels[index] = "done"
        elif is_staging:
            labels[index] = "open" if index < max(1, rollout.released_waves) else "not open yet"
    return labels
