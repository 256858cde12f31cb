"""Prints the plan for a policy edit or a job: the affected nodes, blockers and warnings."""

from collections.abc import Iterable, Iterator

from souverix.cli import options
from souverix.cli.output.times import duration_seconds
from souverix.cli.session import Session
from souverix.client.rollouts import describe_planned_site, describe_restart, describe_update, vulnerability_lines
from souverix.formatting import ON_SCHEDULE_PREFIX, format_count, format_whole_duration
from souverix.v1 import job_pb2, plan_pb2, policy_pb2

#: Maximum number of domains in a printed plan. JSON and YAML contain all of them.
MAX_DOMAINS = 10


def preview_write(
    session: Session, old_policy: policy_pb2.Policy | None, new_policy: policy_pb2.Policy | None, is_dry_run: bool
) -> None:
    """Previews a policy write. Prints the full plan if `is_dry_run`, and only blockers and warnings otherwise.

    `old_policy` is None when creating the policy, and `new_policy` is None when deleting it. Raises ApiError.
    """
    policy = new_policy or old_policy
    if policy is None:
        return
    shows_warnings = is_dry_run or policy.spec.HasField("strategy")
    # Also preview if a component has a version but no updater. Nodes silently ignore such a component if its name is
    # mistyped, so only the preview reveals the typo.
    components = new_policy.spec.components.values() if new_policy else ()
    if shows_warnings or any(component.target_version and not component.updater for component in components):
        request = policy_pb2.PreviewPolicyRequest(name=policy.name, spec=new_policy.spec if new_policy else None)
        preview = session.connection.call(request)
        problems = [*preview.blockers, *(preview.warnings if shows_warnings else ())]
        _print_preview(session, format_plan(preview), problems, is_dry_run)


def preview_job(session: Session, _before: job_pb2.Job | None, job: job_pb2.Job, is_dry_run: bool) -> None:
    """Previews a job. Prints the full plan for a dry run; otherwise prints only blockers and warnings. Raises
    ApiError.
    """
    preview = session.connection.call(job_pb2.PreviewJobRequest(name=job.name, spec=job.spec))
    lines = [*_format_rollout_plan(preview.plan, "runs on"), *_format_problems(preview)]
    _print_preview(session, lines, [*preview.blockers, *preview.warnings], is_dry_run)


def format_plan(preview: policy_pb2.PreviewPolicyResponse) -> Iterator[str]:
    """Yields a plan as lines of text."""
    unexamined_count = preview.node_count - preview.examined_node_count
    qualifier = " at most" if unexamined_count else ""
    if preview.HasField("plan"):
        yield from _format_rollout_plan(preview.plan, f"updates{qualifier}")
    elif update_count := preview.unstaged_update_count:
        yield f"plan: updates{qualifier} {format_count(update_count, 'node')} at once"
    elif changed_count := preview.changed_node_count + unexamined_count:
        nodes = format_count(changed_count, "node")
        yield f"plan: changes the desired state of{qualifier} {nodes}, but updates none"
    else:
        yield "plan: changes no nodes"
    yield from map(describe_restart, preview.restarts)
    if unexamined_count:
        yield f"warning: the plan includes {format_count(unexamined_count, 'unexamined node')}; see `diff --thorough`"
    for effect in preview.effects:
        if source := effect.overridden_by:
            overriding_source = "a node override" if source == "node" else f"policy {options.short_name(source)}"
            yield f"overridden: {effect.field} on {format_count(effect.node_count, 'node')}, by {overriding_source}"
    for change in preview.vulnerability_changes:
        heading = f"vulnerabilities, {describe_update(change)}"
        if change.to_version:
            heading += f" on {format_count(change.nodes, 'node')}"
        if change.HasField("feed_time"):
            heading += f", based on advisories up to {change.feed_time.ToDatetime():%Y-%m-%d}"
        yield f"{heading}:"
        yield from (f"  {line}" for line in vulnerability_lines(change))
    yield from _format_problems(preview)


def _print_preview(session: Session, lines: Iterable[str], problems: Iterable[str], is_dry_run: bool) -> None:
    if is_dry_run and session.output.is_table:
        for line in lines:
            session.output.line(line)
    else:
        for problem in problems:
            if problem.startswith(ON_SCHEDULE_PREFIX):
                session.data_age.note_age(problem)
            else:
                session.output.warn(problem)


def _format_problems(preview: policy_pb2.PreviewPolicyResponse | job_pb2.PreviewJobResponse) -> Iterator[str]:
    yield from (f"blocker: {blocker}" for blocker in preview.blockers)
    for warning in preview.warnings:
        yield warning if warning.startswith(ON_SCHEDULE_PREFIX) else f"warning: {warning}"


def _format_rollout_plan(plan: plan_pb2.RolloutPlan, verb: str) -> Iterator[str]:
    noun = "connected node" if plan.sites else "node"
    if plan.domains:
        yield from _format_waves(plan, verb, noun)
    else:
        yield f"plan: {verb} no {noun}s"
    yield from (f"  {describe_planned_site(site)}" for site in plan.sites[:MAX_DOMAINS])
    if omitted_sites := plan.sites[MAX_DOMAINS:]:
        yield f"  and {format_count(len(omitted_sites), 'more air-gapped site')}"


def _format_waves(plan: plan_pb2.RolloutPlan, verb: str, noun: str) -> Iterator[str]:
    nodes = format_count(sum(wave.ready + wave.deferred for wave in plan.waves), noun)
    if plan.HasField("estimated_duration"):
        yield f"plan: {verb} {nodes} in about {format_whole_duration(duration_seconds(plan.estimated_duration))}"
    else:
        yield f"plan: {verb} {nodes} (duration unknown)"
    for wave_number, wave in enumerate(plan.waves, 1):
        name = f" ({wave.name})" if wave.name else ""
        yield f"  wave {wave_number}{name}: {_describe_nodes(wave)}"
    if len(plan.domains) > 1:
        yield from (f"  in {domain.name}: {_describe_nodes(domain)}" for domain in plan.domains[:MAX_DOMAINS])
    if omitted_domains := plan.domains[MAX_DOMAINS:]:
        yield f"  and in {format_count(len(omitted_domains), 'more domain')}"


def _describe_nodes(nodes: plan_pb2.PlannedNodes) -> str:
    total_text = format_count(nodes.ready + nodes.deferred, "node")
    return f"{total_text}, {nodes.deferred} deferred" if nodes.deferred else total_text
