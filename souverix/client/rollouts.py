"""Interprets rollout statuses and plans for the CLI and the console."""

import time
from collections.abc import Iterable, Sequence, Set

from souverix.client.absences import Absences
from souverix.formatting import enum_name, format_count
from souverix.v1 import advice_pb2, plan_pb2, rollout_pb2, supply_chain_pb2

#: The `RolloutWaveCounts` fields that count nodes which are neither up to date nor making progress.
_NOT_UPDATED = ("failed", "stuck", "silent", "deferred", "unapplied", "overridden", "blocked")

#: The `RolloutWaveCounts` fields that count nodes which have failed, or which waiting will not update. Each
#: description follows "2 nodes have".
_PROBLEMS = {
    "failed": "failed",
    "stuck": "stayed unhealthy after the update",
    "silent": "reported no result in time",
    "unapplied": "not applied the change",
    "blocked": "been blocked by a safety check",
}

_RESTART_PHRASES = {
    plan_pb2.RESTART_ACTION_RESTART: "restarts",
    plan_pb2.RESTART_ACTION_RELOAD: "reloads",
    plan_pb2.RESTART_ACTION_NONE: "keeps running",
    plan_pb2.RESTART_ACTION_INSTALL: "is installed",
    plan_pb2.RESTART_ACTION_REMOVE: "is removed",
    plan_pb2.RESTART_ACTION_PURGE: "is removed with its data",
}


def describe_restart(restart: plan_pb2.PlannedRestart) -> str:
    """Describes how a plan affects a component, for example "sip restarts on 2 nodes: gw-1, gw-2"."""
    phrase = _RESTART_PHRASES.get(restart.action, "may restart")
    nodes = ", ".join(restart.nodes)
    if omitted_count := restart.node_count - len(restart.nodes):
        nodes += f" and {omitted_count} more"
    component = restart.component or "the agent"
    text = f"{component} {phrase} on {format_count(restart.node_count, 'node')}: {nodes}"
    return f"{text} ({restart.reason})" if restart.reason else text


def describe_planned_site(site: plan_pb2.PlannedSite) -> str:
    """Describes a site in a plan, for example "air-gapped island (2 nodes) gets this change with its next bundle"."""
    nodes = format_count(site.node_count, "node") if site.node_count else "no known nodes"
    return f"air-gapped {site.domain} ({nodes}) {site.delivery}"


def get_active_exceptions(rollout: rollout_pb2.Rollout) -> list[rollout_pb2.RolloutException]:
    """Returns a rollout's exceptions that have neither been ended nor expired by the local clock."""
    return [
        exception
        for exception in rollout.exceptions
        if (exception.freeze_domain or exception.groups) and exception.expire_time.ToMilliseconds() > time.time() * 1000
    ]


def describe_exception_scope(exception: rollout_pb2.RolloutException) -> str:
    """Returns the rules that an exception lifts, such as "freezes and maintenance windows"."""
    rules = ["freezes and maintenance windows"] if exception.freeze_domain else []
    if groups := exception.groups:
        rules.append(f"redundancy group{'s' if len(groups) > 1 else ''} {', '.join(groups)}")
    return " and from ".join(rules)


def describe_local_stop(stop: rollout_pb2.LocalRolloutStop) -> str:
    """Describes a local stop, such as "paused in island by user:ida: stocktaking"."""
    text = f"{'aborted' if stop.abort else 'paused'} in {stop.domain} by {stop.principal}"
    return f"{text}: {stop.reason}" if stop.reason else text


def list_other_stops(rollout: rollout_pb2.Rollout) -> list[rollout_pb2.LocalRolloutStop]:
    """Returns the local stops that a rollout's state and reason do not show, such as those of subdomains."""
    shown_domain = rollout.share_domain if is_rollout_stopped(rollout) else ""
    return [stop for stop in rollout.local_stops if stop.domain != shown_domain]


def is_job(rollout: rollout_pb2.Rollout) -> bool:
    """Returns whether a rollout belongs to a job instead of a policy."""
    return rollout.name.split("/")[2] == "jobs"


def is_rollout_idle(rollout: rollout_pb2.Rollout) -> bool:
    """Returns whether a rollout has finished, is paused or blocked, or has rolled back all available nodes."""
    if rollout.state == rollout_pb2.ROLLOUT_STATE_ABORTED and not is_job(rollout):
        return bool(rollout.waves) and not any(wave.ready or wave.updating or wave.soaking for wave in rollout.waves)
    has_ended = rollout.state in (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_BLOCKED)
    return has_ended or is_rollout_stopped(rollout)


def is_rollout_stopped(rollout: rollout_pb2.Rollout | rollout_pb2.RolloutSite) -> bool:
    """Returns whether a rollout is paused, aborted or expired, and so cannot complete without user action."""
    return rollout.state in (
        rollout_pb2.ROLLOUT_STATE_PAUSED,
        rollout_pb2.ROLLOUT_STATE_ABORTED,
        rollout_pb2.ROLLOUT_STATE_EXPIRED,
    )


def prune_blockers(components: Set[str], other_policies: Iterable[tuple[str, Set[str], bool]]) -> list[str]:
    """Returns the policies that must finish rolling out before a policy can be pruned.

    `components` are the components of the policy to prune. `other_policies` lists (name, components, is_complete) for
    the remaining policies for its nodes. Waiting ensures that nodes receive a replacement policy before the old policy
    is deleted.
    """
    return sorted(
        name
        for name, declared_components, is_complete in other_policies
        if declared_components & components and not is_complete
    )


def count_updated_nodes(*waves: rollout_pb2.RolloutWaveCounts) -> int:
    """Counts the nodes in the given waves that were updated or were already up to date."""
    return sum(counts.succeeded + counts.unchanged for counts in waves)


def count_wave_nodes(*waves: rollout_pb2.RolloutWaveCounts) -> int:
    """Counts all nodes in the given waves."""
    return sum(node_count for counts in waves for _, node_count in counts.ListFields())


def describe_not_updated(waves: Sequence[rollout_pb2.RolloutWaveCounts]) -> str:
    """Summarizes the nodes that are neither updated nor in progress, such as "1 failed, 2 stuck". May be empty."""
    counts = {field: sum(getattr(wave, field) for wave in waves) for field in _NOT_UPDATED}
    return ", ".join(f"{number} {label}" for label, number in counts.items() if number)


def list_problems(rollout: rollout_pb2.Rollout, report: rollout_pb2.ExplainRolloutResponse) -> list[str]:
    """Describes the nodes and air-gapped sites that make the advice to wait a warning. Empty for other advice.

    The controller's reasons say what the rollout is waiting for, which can be something else.
    """
    if report.advice not in (advice_pb2.ADVICE_WAIT, advice_pb2.ADVICE_UNKNOWN) or is_rollout_stopped(rollout):
        return []
    problems = []
    # The rollout's own counts omit air-gapped sites, and the rows can be empty.
    sources = rollout.waves, [counts for row in report.progress for counts in row.waves]
    for field, description in _PROBLEMS.items():
        if count := max(sum(getattr(counts, field) for counts in waves) for waves in sources):
            problems.append(f"{format_count(count, 'node')} {'has' if count == 1 else 'have'} {description}")
    if stopped_sites := [site.domain for site in report.sites if is_rollout_stopped(site)]:
        others = f" and {format_count(len(stopped_sites) - 1, 'more site')}" if stopped_sites[1:] else ""
        problems.append(f"the rollout was stopped in air-gapped {stopped_sites[0]}{others}")
    return problems


def describe_normal_progress(rollout: rollout_pb2.Rollout, report: rollout_pb2.ExplainRolloutResponse) -> str:
    """Returns a headline such as "Updating wave 1 of 3" if the only advice is to let a healthy rollout continue.

    The result is empty if the advice is SAFE, if the rollout is not under way, or if it has a problem: a node that has
    failed or cannot take the change, or a domain that is unexpectedly unreachable.
    """
    if report.advice not in (advice_pb2.ADVICE_WAIT, advice_pb2.ADVICE_UNKNOWN):
        return ""
    if list_problems(rollout, report) or any(domain.unreachable for domain in report.domains):
        return ""
    is_updating = any(counts.ready or counts.draining or counts.updating or counts.soaking for counts in rollout.waves)
    if rollout.state == rollout_pb2.ROLLOUT_STATE_TAIL:
        return f"{'Updating' if is_updating else 'Waiting for'} the remaining nodes"
    if rollout.state != rollout_pb2.ROLLOUT_STATE_RUNNING:
        return ""
    # The nodes outside the declared waves form one more wave, if there are any.
    declared_count = len(rollout.strategy.waves)
    wave_count = max(1, declared_count + bool(count_wave_nodes(*rollout.waves[declared_count:])))
    wave = min(max(1, rollout.released_waves), wave_count)
    return f"{'Updating' if is_updating else 'Waiting in'} wave {wave} of {wave_count}"


def describe_update(change: plan_pb2.VulnerabilityChange) -> str:
    """Describes an update, such as "web from 1.0 to 1.1"."""
    if not change.to_version:
        return "all updates"
    origin = change.from_version and f"from {change.from_version}"
    return " ".join(filter(None, (change.component, origin, f"to {change.to_version}")))


def vulnerability_lines(change: plan_pb2.VulnerabilityChange) -> list[str]:
    """Describes the vulnerabilities that an update fixes, introduces and leaves unfixed, and any gaps in the data."""
    samples = {"fixes": change.fixed, "introduces": change.introduced, "does not fix": change.remaining}
    lines = [f"{verb} {describe_vulnerabilities(sample)}" for verb, sample in samples.items() if sample.count]
    lines += [f"unknown: {reason}" for reason in change.unknown]
    return lines or ["no known vulnerabilities before or after the update"]


def describe_vulnerabilities(sample: plan_pb2.VulnerabilitySample) -> str:
    """Summarizes a list of vulnerabilities, such as "CVE-2021-44228 (critical) and 3 more"."""
    severity_enum = supply_chain_pb2.VulnerabilitySeverity.DESCRIPTOR
    listing = ", ".join(f"{entry.id} ({enum_name(severity_enum, entry.severity).lower()})" for entry in sample.worst)
    omitted_count = sample.count - len(sample.worst)
    return f"{listing} and {omitted_count} more" if omitted_count else listing


def excuse_planned_absences(report: rollout_pb2.ExplainRolloutResponse, absences: Absences) -> None:
    """Clears the `unreachable` flag of the domains that are on schedule, so that they cause no warnings.

    A controller already omits the flag for air gaps and periodic links, but not for opportunistic links.
    """
    verdicts = {site.id: True for site in absences.on_schedule} | {site.id: False for site in absences.unexpected}
    for domain in report.domains:  # Parents come first.
        if verdicts.setdefault(domain.domain, verdicts.get(domain.parent, False)):
            domain.unreachable = False


def disconnected_domain_warnings(domains: Iterable[rollout_pb2.RolloutDomain]) -> list[str]:
    """Returns a warning for each disconnected domain, with the number of nodes that it may still update."""
    disconnected_domains = {domain.domain: domain for domain in domains if domain.unreachable}
    return [
        f"domain {name} is disconnected, and its counts may be stale: {_describe_disconnected_domain(domain)}"
        for name, domain in disconnected_domains.items()
        # A domain's counts include its subdomains.
        if domain.parent not in disconnected_domains
    ]


def _describe_disconnected_domain(domain: rollout_pb2.RolloutDomain) -> str:
    if not domain.parent:
        return "it owns the rollout, so this is the last known status"
    if domain.may_update:
        return f"it may update up to {format_count(domain.may_update, 'node')} before it learns of a pause or an abort"
    return "it has no update slots or no nodes left to update"
