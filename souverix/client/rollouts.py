"""Interprets rollout statuses and plans for the CLI and the console."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from souverix.formatting import counted, enum_name
from souverix.v1 import plan_pb2, rollout_pb2, supply_chain_pb2

#: The words for nodes that are neither up to date nor making progress, by field of `RolloutWaveCounts`.
_NOT_UPDATED = {
    "failed": "failed",
    "stuck": "stuck",
    "silent": "silent",
    "deferred": "away",
    "overridden": "overridden",
    "blocked": "blocked",
}


def is_job(rollout: rollout_pb2.Rollout) -> bool:
    """Returns whether a rollout belongs to a job instead of a policy."""
    return rollout.name.split("/")[2] == "jobs"


def is_at_rest(rollout: rollout_pb2.Rollout) -> bool:
    """Returns whether a rollout has finished, is paused, or has rolled back all available nodes."""
    if rollout.state == rollout_pb2.ROLLOUT_STATE_ABORTED and not is_job(rollout):
        return bool(rollout.waves) and not any(
            each.ready or each.updating or each.soaking for each in rollout.waves
        )
    return rollout.state in (
        rollout_pb2.ROLLOUT_STATE_COMPLETED,
        rollout_pb2.ROLLOUT_STATE_PAUSED,
        rollout_pb2.ROLLOUT_STATE_ABORTED,
        rollout_pb2.ROLLOUT_STATE_EXPIRED,
    )


def prune_blockers(components: Set[str], others: Iterable[tuple[str, Set[str], bool]]) -> list[str]:
    """Returns the policies that must complete before a policy that declares `components` may be pruned.

    `others` has the name, the components and the completeness of each policy that remains in the same domain. Without
    this wait, a node could leave a renamed policy before it has joined the new one.
    """
    return sorted(
        name for name, declared, is_complete in others if declared & components and not is_complete
    )


def updated_in(*waves: rollout_pb2.RolloutWaveCounts) -> int:
    """Returns the number of nodes in some waves that were updated or needed no update."""
    return sum(counts.succeeded + counts.unchanged for counts in waves)


def nodes_in(*waves: rollout_pb2.RolloutWaveCounts) -> int:
    """Returns the number of nodes in some waves."""
    return sum(
        number
        for counts in waves
        for field, number in counts.ListFields()
        if field.name != "succeeded_domains"
    )


def not_updated_in(waves: Sequence[rollout_pb2.RolloutWaveCounts]) -> str:
    """Names the nodes that are neither updated nor on their way, such as "1 failed, 2 away"; empty without any."""
    numbers = {word: sum(getattr(w, field) for w in waves) for field, word in _NOT_UPDATED.items()}
    return ", ".join(f"{number} {word}" for word, number in numbers.items() if number)


def describe_update(change: plan_pb2.VulnerabilityChange) -> str:
    """Names an update, such as "web from 1.0 to 1.1"."""
    if not change.to_version:
        return "all updates"
    origin = change.from_version and f"from {change.from_version}"
    return " ".join(filter(None, (change.component, origin, f"to {change.to_version}")))


def vulnerability_lines(change: plan_pb2.VulnerabilityChange) -> list[str]:
    """Says which vulnerabilities an update fixes, brings and keeps, and what is not known."""
    samples = {"fixes": change.fixed, "brings": change.introduced, "keeps": change.remaining}
    lines = [f"{verb} {describe_sample(each)}" for verb, each in samples.items() if each.count]
    lines += [f"unknown: {reason}" for reason in change.unknown]
    return lines or ["no known vulnerability before or after"]


def describe_sample(sample: plan_pb2.VulnerabilitySample) -> str:
    """Names some vulnerabilities, such as "CVE-2021-44228 (critical) and 3 more"."""
    severities = supply_chain_pb2.VulnerabilitySeverity.DESCRIPTOR
    named = ", ".join(f"{e.id} ({enum_name(severities, e.severity).lower()})" for e in sample.worst)
    others = sample.count - len(sample.worst)
    return f"{named} and {others} more" if others else named


def cut_off_notes(domains: Iterable[rollout_pb2.RolloutDomain]) -> list[str]:
    """Returns a warning for each disconnected domain, with the number of nodes that it may still update."""
    disconnected = {each.domain: each for each in domains if each.unreachable}
    return [
        f"domain {name} is disconnected, and its counts may be stale: {_while_disconnected(each)}"
        for name, each in disconnected.items()
        # A domain's counts include its subdomains.
        if each.parent not in disconnected
    ]


def _while_disconnected(domain: rollout_pb2.RolloutDomain) -> str:
    if not domain.parent:
        return "it owns the rollout, so this is the last known status"
    if domain.may_update:
        return f"it may update up to {counted(domain.may_update, 'node')} before it learns of a pause or an abort"
    return "it has no slots or no nodes left to update"
