"""One check for each reason to wait. `rules.py` says which changes a check applies to.

A message never quotes the reason of a stop in another domain, which can mention nodes that the reader may not see.
"""

from collections.abc import Collection, Iterator

from controller.fleet.assignment.attempts import find_attributed_policy
from controller.fleet.assignment.backlog_holds import AWAITS_BACKLOG, holds_node, is_command_held, is_node_held
from controller.fleet.assignment.differences import comparable_specs, find_differing_components, find_failed_components
from controller.fleet.assignment.evidence import is_applying, is_down
from controller.fleet.assignment.record import Step, find_step_in_progress
from controller.fleet.assignment.redundancy_groups import REACHABLE_MODES, GroupWait, Touched, find_group, read_permit
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.assignment.soaks import (
    check_soaks,
    find_awaited_soak,
    find_awaited_step,
    find_step_soak,
    find_withheld_edits,
    include_soaking_siblings,
)
from controller.fleet.assignment.states import AWAITING_RESULT
from controller.fleet.assignment.unstaged import find_lacking_components
from controller.fleet.assignment.unwanted_revisions import find_unwanted_revisions
from controller.fleet.commands.messages import get_command_subject
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    describe_unsupported,
    iter_closed_windows,
    iter_unmet_conditions,
    list_active_freezes,
)
from controller.fleet.gate.case import Case, Wait
from controller.fleet.gate.changes import ROLLBACKS, ChangeKind, Stage
from controller.fleet.gate.lagging_sites import iter_outdated_specs
from controller.fleet.lifecycle.stages import ISOLATED, MAINTENANCE, LifecycleStage
from controller.fleet.revisions.decisions import DecisionLog
from controller.fleet.revisions.holds import is_manual
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.exceptions import get_excepted_groups
from controller.fleet.rollouts.jobs import why_revoked, why_unapproved, why_unsupported
from controller.fleet.state_view import committed_state, optional_ms
from federation.events.aspects import DOMAIN_SPEC
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.fields.stamps import find_author
from souverix.v1 import drift_pb2
from souverix.v1.domain_pb2 import DomainSpec

# The node.


def check_offline(case: Case) -> Iterator[Wait]:
    """Without a report, the controller could not check whether a change is safe, or has succeeded."""
    if case.has_link:
        return
    if not case.node.report.actual.ByteSize():
        yield Wait(drift_pb2.WAIT_REASON_OFFLINE, "the node has not reported its state yet")
    elif case.connectivity_mode not in REACHABLE_MODES:
        yield Wait(drift_pb2.WAIT_REASON_OFFLINE, "the node is not connected")


def check_quarantine(case: Case) -> Iterator[Wait]:
    """An emergency decommissioning isolates a node too."""
    if case.lifecycle_stage is LifecycleStage.QUARANTINED:
        remedy = f"souverixctl set lifecycle {case.node_id} release-from-quarantine --reason REASON"
        yield _build_lifecycle_wait(case, drift_pb2.WAIT_REASON_QUARANTINE, "is quarantined")._replace(remedy=remedy)
    elif case.lifecycle_stage in ISOLATED:
        yield _build_lifecycle_wait(case, drift_pb2.WAIT_REASON_QUARANTINE, "is decommissioned")


def check_maintenance(case: Case) -> Iterator[Wait]:
    """A graceful decommissioning takes a node out of service too."""
    if case.lifecycle_stage in MAINTENANCE:
        remedy = f"souverixctl set lifecycle {case.node_id} leave-maintenance"
        yield _build_lifecycle_wait(case, drift_pb2.WAIT_REASON_MAINTENANCE, "is in maintenance")._replace(
            remedy=remedy
        )
    elif case.lifecycle_stage is LifecycleStage.DECOMMISSIONING_GRACEFUL:
        yield _build_lifecycle_wait(case, drift_pb2.WAIT_REASON_MAINTENANCE, "is being decommissioned")


def _build_lifecycle_wait(case: Case, reason: drift_pb2.WaitReason, predicate: str) -> Wait:
    lifecycle = case.lifecycle
    message = ": ".join(filter(None, (f"the node {predicate}", lifecycle.reason)))
    end_ms = optional_ms(lifecycle, "expire_time")
    return Wait(reason, message, author=lifecycle.decided_by, author_domain=case.node.domain, end_ms=end_ms)


def check_assignment(case: Case) -> Iterator[Wait]:
    """Only a new step can replace a pinned revision that was lost."""
    node = case.node
    if message := node.explain_unknown_spec(case.change.source) if case.is_next_step else node.blocker:
        yield Wait(drift_pb2.WAIT_REASON_ASSIGNMENT, message)


# Freezes and constraints.


def check_observe_only(case: Case) -> Iterator[Wait]:
    """No exception or emergency lifts observe-only mode."""
    for level in case.restrictions.levels:
        if level.blocker:
            remedy = f"souverixctl set domain {level.name.removeprefix('domains/')} --no-observe-only"
            wait = Wait(drift_pb2.WAIT_REASON_OBSERVE_ONLY, level.blocker, remedy=remedy)
            yield _add_author(case, wait, level, DomainSpec(observe_only=True))


def check_freezes(case: Case) -> Iterator[Wait]:
    """The wait lasts until all freezes and windows allow the change."""
    for level in case.restrictions.levels:
        for freeze, message in list_active_freezes(level, case.now_ms):
            wait = _build_timed_wait(case, drift_pb2.WAIT_REASON_FREEZE, message)
            yield _add_author(case, wait, level, DomainSpec(freezes=[freeze]))


def check_windows(case: Case) -> Iterator[Wait]:
    """A change must also be expected to finish before the window ends, or a freeze begins."""
    levels, now_ms = case.restrictions.levels, case.now_ms
    if not levels or (case.next_period is not None and case.next_period.start_ms <= now_ms):
        return
    closed_windows = list(iter_closed_windows(levels, now_ms))
    for level, message in closed_windows:
        wait = _build_timed_wait(case, drift_pb2.WAIT_REASON_WINDOW, message)
        yield _add_author(case, wait, level, DomainSpec(constraints={"maintenance_window": "any"}))
    if not (closed_windows or any(level.blocker or list_active_freezes(level, now_ms) for level in levels)):
        duration = f"{case.duration_ms / 60_000:.0f} minutes"
        message = f"an update takes about {duration} and would not finish within the allowed period"
        yield _build_timed_wait(case, drift_pb2.WAIT_REASON_WINDOW, message)


def check_conditions(case: Case) -> Iterator[Wait]:
    """Checks the battery charge and the connectivity that constraints require."""
    if levels := case.restrictions.levels:
        for message in iter_unmet_conditions(levels, case.node.report.actual.runtime, case.connectivity_mode):
            remedy = case.format_override_command()
            yield Wait(drift_pb2.WAIT_REASON_CONSTRAINT, message, remedy=remedy)


def check_version_skew(case: Case) -> Iterator[Wait]:
    """A setting from a newer release could forbid the change. For example, it could require a second approval."""
    change, messages = case.change, []
    history = case.node.assignments.staged.get(change.source)
    if not case.restrictions.has_exception:
        messages += describe_unsupported(case.restrictions.levels)
        if history and not is_understood(history.strategy):
            messages.append("the rollout strategy needs a newer controller")
    if change.job:
        messages += filter(None, [why_unsupported(change.job)])
    return (Wait(drift_pb2.WAIT_REASON_VERSION_SKEW, message) for message in messages)


def _build_timed_wait(case: Case, reason: drift_pb2.WaitReason, message: str) -> Wait:
    end_ms = case.next_period.start_ms if case.next_period else None
    return Wait(reason, message, end_ms=end_ms, remedy=case.format_override_command())


def _add_author(case: Case, wait: Wait, level: ConstraintLevel, setting: DomainSpec) -> Wait:
    """Adds who has set the one field that `setting` has, if the level is a domain's."""
    key = Key(level.name.removeprefix("domains/"), level.name, DOMAIN_SPEC)
    return wait._replace(author=find_author(case.node.state_view.siblings(key), setting), author_domain=key.domain)


# The rollout.


def check_approval(case: Case) -> Iterator[Wait]:
    """A job also loses its authorization if its author's certificate is revoked."""
    job, revision = case.change.job, case.revision
    if job and (message := why_revoked(job)):
        yield Wait(drift_pb2.WAIT_REASON_APPROVAL, message)
    elif (job and why_unapproved(job)) or (revision and not revision.is_approved):
        message = why_unapproved(job) if job else "a user other than the author must approve the revision"
        options = () if job else ("--revision", case.change.revision)
        yield Wait(drift_pb2.WAIT_REASON_APPROVAL, message, remedy=case.format_rollout_command("approve", *options))


def check_abort(case: Case) -> Iterator[Wait]:
    """The abort of a stable revision only pauses it."""
    job, revision = case.change.job, case.revision
    if source := job if job and job.decisions.has_abort else revision if revision and revision.is_aborted else None:
        yield _build_stop_wait(case, drift_pb2.WAIT_REASON_ABORT, source.decisions)


def check_pause(case: Case) -> Iterator[Wait]:
    """The pause of a later edit also stops an undo, because a user may have paused the rollout to stop both."""
    job, revision = case.change.job, case.revision
    if case.change.kind in (ChangeKind.EDIT, ChangeKind.STEP):
        yield from _iter_baseline_pauses(case)
    if job and job.decisions.is_paused and not job.decisions.has_abort:
        yield _build_stop_wait(case, drift_pb2.WAIT_REASON_PAUSE, job.decisions)
    if revision is None or revision.is_aborted:
        return
    target = case.node.assignments.histories[case.change.source].target
    if target and (revision.is_undo or revision.id == target.id):
        revision = target
    if revision.decisions.is_paused:
        yield _build_stop_wait(case, drift_pb2.WAIT_REASON_PAUSE, revision.decisions)
    elif revision.is_held_for_merge:
        yield Wait(drift_pb2.WAIT_REASON_PAUSE, "the revision waits for the merge with a concurrent edit")


def _iter_baseline_pauses(case: Case) -> Iterator[Wait]:
    """A component has one merged spec, so another source's edit or step would deliver a paused unstaged revision."""
    node, change = case.node, case.change
    pins = {change.source: change.revision} if case.is_next_step else {}
    for policy, baseline in node.assignments.paused_baselines.items():
        if policy != change.source and node.pinned_revision(policy) == baseline.id:
            wait = _build_stop_wait(case, drift_pb2.WAIT_REASON_PAUSE, baseline.decisions, policy)
            yield from _limit_to(case, wait, find_lacking_components(node, policy, change.components or (), pins))


def _build_stop_wait(case: Case, reason: drift_pb2.WaitReason, decisions: DecisionLog, policy: str = "") -> Wait:
    """`policy` is the stopped policy, if that is not the change's source."""
    stop, is_abort = decisions.stops[0], reason == drift_pb2.WAIT_REASON_ABORT
    message = f"{policy or ('the job' if case.change.job else 'the rollout')} is {'aborted' if is_abort else 'paused'}"
    if stop.is_local:
        message += f" in {stop.domain}"
        message += f": {stop.reason}" if stop.reason and stop.domain == case.node.domain else ""
    _, owner, subject = (policy or case.change.source).split("/", 2)
    record = DomainRollout(stop.domain, owner, subject).key_in(stop.domain).read(case.node.state_view)
    # A resume would accept the failures, and still not start a wave whose canary has failed.
    if has_failed := not is_manual(stop) and record is not None and record.failures > 0:
        message += "" if stop.is_local and stop.domain == case.node.domain else " because nodes have failed"
    options = ("--in", stop.domain) if stop.is_local else ()
    remedy = case.format_rollout_command("retry" if stop.abort or has_failed else "resume", *options, source=policy)
    domain = stop.domain if stop.is_local else owner
    author = stop.principal if is_manual(stop) else ""
    return Wait(reason, message, author=author, author_domain=domain, remedy=remedy, other_policy=policy)


def check_brake(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/attempts.py`. A failed node keeps its spec, for `apply-desired`."""
    node, change, assignments = case.node, case.change, case.node.assignments
    if not assignments.engaged_brakes.keys() - {change.source}:
        return
    # A step must get the same answer before and after it is recorded, or it would be withdrawn again and again.
    pins = {change.source: change.revision} if case.is_next_step else {}
    rendered = node.render(node.merge_with(pins))
    # The failing value can come from another policy than the one to which the change is attributed.
    lacking_names = {
        name
        for policy, brake in assignments.brakes.items()
        if policy != change.source and node.pinned_revision(policy) == brake.rollout.revision
        for name in find_lacking_components(node, policy, change.components or (), pins)
    }
    for policy, brake in assignments.engaged_brakes.items():
        names = [
            expected.name
            for expected in node.expected_components(rendered, lacking_names)
            if find_attributed_policy(node, expected.name, pins) == policy
            and not node.report.has_failed_to_reach(expected)
        ]
        message = f"{policy} is braked in {brake.domain}: "
        message += brake.reason if brake.domain == node.domain else "it has failed on most nodes that tried it"
        remedy = "" if policy in assignments.staged else brake.remedy
        if policy != change.source:
            yield from _limit_to(case, Wait(drift_pb2.WAIT_REASON_BRAKE, message, remedy=remedy), names)


def check_replacement(case: Case) -> Iterator[Wait]:
    """A step continues if the revision that replaces its own gives its components the same spec."""
    change = case.change
    if change.kind is ChangeKind.JOB:
        if change.job is None or change.job.has_expired(case.now_ms):
            yield Wait(drift_pb2.WAIT_REASON_REPLACEMENT, "the job has expired or was deleted")
    elif change.step is not None and _is_replaced(case, change.step):
        yield Wait(drift_pb2.WAIT_REASON_REPLACEMENT, "the revision was undone or replaced")
    elif change.components and (change.kind is ChangeKind.EDIT or change.source in case.node.assignments.staged):
        yield from _check_unwanted_revisions(case)


def _check_unwanted_revisions(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/unwanted_revisions.py`."""
    change = case.change
    for unwanted in find_unwanted_revisions(case.node, change.source, change.revision):
        if unwanted.undo is None and unwanted.policy == change.source:
            continue  # `check_abort` reports this.
        wait = Wait(drift_pb2.WAIT_REASON_REPLACEMENT, unwanted.describe())
        if undo := unwanted.undo:
            approval = case.format_rollout_command("approve", "--revision", undo.id, source=unwanted.policy)
            remedy = "" if undo.is_approved else approval
            wait = wait._replace(author=undo.record.author, author_domain=undo.rollout.owner, remedy=remedy)
        yield from _limit_to(case, wait, unwanted.components)


def _is_replaced(case: Case, step: Step) -> bool:
    """An ordinary edit does not replace the stable revision or an undo, so that it cannot hold up a fix."""
    node, revision = case.node, case.revision
    history = node.assignments.histories.get(step.source)
    if history is None or revision is None or revision.is_aborted:
        return history is None
    target = successor = history.target
    if target is not None and target.id == revision.id:
        is_replaced, successor = target.is_being_undone, history.withheld
    else:
        is_protected = revision.id == id_or_empty(history.stable) or (revision.is_undo and history.is_staged)
        is_replaced = not is_protected or (target is not None and history.has_undo_between(revision, target))
    if not is_replaced:
        return False
    names = [component.name for component in step.components]
    expected_states = node.expected_components(node.render_with(step.source, id_or_empty(successor)), names)
    return comparable_specs(expected_states) != comparable_specs(step.components)


def check_withdrawal(case: Case) -> Iterator[Wait]:
    """A withdrawal is completed even if its cause has ended, because the node may have acted on it."""
    if case.change.step is not None and (cause := case.change.step.withdrawal_reason):
        yield Wait(drift_pb2.WAIT_REASON_WITHDRAWAL, f"withdrawing the update: {cause}")


def check_release(case: Case) -> Iterator[Wait]:
    """Checks that a revision's releases are unchanged and available."""
    if case.revision is not None and (message := case.node.assignments.explain_release_wait(case.revision)):
        yield Wait(drift_pb2.WAIT_REASON_RELEASE, message)


# Other work on the node.


def check_other_updates(case: Case) -> Iterator[Wait]:
    """A node runs one step at a time, so that a failure has one cause."""
    if step := find_awaited_step(case.node, case.change.source, case.change.revision, case.now_ms):
        yield Wait(drift_pb2.WAIT_REASON_OTHER_UPDATE, f"{step.source} is updating the node")


def check_soak(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/soaks.py`."""
    node, change, now_ms = case.node, case.change, case.now_ms
    if change.kind is ChangeKind.EDIT:
        soaks = [soak for name, soak in check_soaks(node, now_ms).awaited.items() if name in (change.components or ())]
    elif change.step is None:
        soak = find_step_soak(node, change.source, change.revision, now_ms) if change.components else None
        soaks = [soak] if soak else []
    else:
        soak = find_awaited_soak(node, change.step, now_ms) if change.step.state in AWAITING_RESULT else None
        soaks = [soak] if soak and soak.component not in check_soaks(node, now_ms).interrupted else []
    for soak in soaks:
        wait = Wait(drift_pb2.WAIT_REASON_SOAK, f"waiting for {soak.describe()}", end_ms=soak.end_ms or None)
        yield wait._replace(components=frozenset({soak.component})) if change.kind is ChangeKind.EDIT else wait


def check_failure(case: Case) -> Iterator[Wait]:
    """Only a new step repeats a failed one, so that the attempt takes a slot and obeys pauses.

    A node that remembers its failure does not repeat it. It keeps its spec, so that `apply-desired` can report why.
    """
    node, failures = case.node, find_failed_components(case.node)
    for expected in filter(node.report.has_failed_to_reach, node.expected_components(node.rendered, list(failures))):
        del failures[expected.name]
    for name, policy in sorted((failures | find_withheld_edits(node)).items()):
        message = f"the change would repeat the failed update of {name}; retry or abort {policy}"
        remedy = case.format_rollout_command("retry", source=policy)
        yield from _limit_to(case, Wait(drift_pb2.WAIT_REASON_FAILURE, message, remedy=remedy), [name])


def check_queue(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/queueing.py`."""
    for policy in sorted(set(case.node.record.queued_components.values())):
        wait = Wait(drift_pb2.WAIT_REASON_SLOT, f"the change needs a step within the disruption budget of {policy}")
        yield from _limit_to(case, wait, case.node.find_queued_components(policy))


# Holds.


def check_guard(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/guard.py`."""
    node, change = case.node, case.change
    if not case.is_next_step:
        rendered = node.rendered
        for name in sorted(rendered.guarded.keys() - rendered.held):
            yield from _limit_to(case, Wait(drift_pb2.WAIT_REASON_GUARD, rendered.guarded[name]), [name])
    elif message := node.explain_unsafe_update(change.source, change.revision):
        yield Wait(drift_pb2.WAIT_REASON_GUARD, message)


def check_site_lag(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/gate/lagging_sites.py`."""
    node, change = case.node, case.change
    pins = {change.source: change.revision} if case.is_next_step else {}
    for name, message in iter_outdated_specs(node, pins, change.components or (), case.now_ms):
        yield from _limit_to(case, Wait(drift_pb2.WAIT_REASON_SITE_LAG, message), [name])


def check_restore_hold(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/restore_holds.py`."""
    node, change = case.node, case.change
    if not node.unexplained_components:
        return
    wait = Wait(drift_pb2.WAIT_REASON_RESTORE_HOLD, "", remedy=_format_lift_command(case))
    if not case.is_next_step:
        rendered = node.rendered
        for name in sorted(rendered.held):
            yield from _limit_to(case, wait._replace(message=rendered.guarded[name]), [name])
    elif message := node.explain_held_update(change.source, change.revision):
        yield wait._replace(message=message)


def check_backlog_hold(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/backlog_holds.py`."""
    node, change = case.node, case.change
    if not committed_state(node.state_view).backlog_holds:
        return
    wait = Wait(
        drift_pb2.WAIT_REASON_BACKLOG_HOLD, f"the change is {AWAITS_BACKLOG}", remedy=_format_lift_command(case)
    )
    if change.command is not None:
        if is_command_held(node.state_view, node.domain, get_command_subject(change.command.command_id), case.node_id):
            yield wait
    elif change.stage is Stage.PROPOSED and change.source and _is_rollout_held(case):
        yield wait
    elif change.kind is not ChangeKind.JOB:
        yield from _limit_to(case, wait, node.find_backlog_held_components())
    elif change.stage is Stage.PROPOSED and is_node_held(node.state_view, node.domain, node.subject):
        yield wait  # The job may select the node only because of a held tag or label.


def _is_rollout_held(case: Case) -> bool:
    node, is_rollback = case.node, case.change.kind in ROLLBACKS
    holds = node.assignments.find_step_holds(case.change.source, is_rollback=is_rollback)
    return holds_node(node.state_view, node.domain, node.subject, holds)


def _format_lift_command(case: Case) -> str:
    return f"souverixctl command apply-desired {case.node_id} --lift-hold"


def _limit_to(case: Case, wait: Wait, names: Collection[str]) -> Iterator[Wait]:
    """Yields a wait if it concerns one of the change's components. A step's components wait together."""
    if waiting_names := frozenset(names).intersection(case.change.components or ()):
        yield wait._replace(components=waiting_names) if case.change.kind is ChangeKind.EDIT else wait


# The redundancy group.


def check_group(case: Case) -> Iterator[Wait]:
    """See `controller/fleet/assignment/redundancy_groups.py`."""
    node, change = case.node, case.change
    group = find_group(node.state_view, node.assignments.group_rule, node.domain, case.node_id)
    if group is None or any(
        group.name in get_excepted_groups(node.state_view, node.domain, source, case.now_ms)
        for source in _list_governing_sources(case)
    ):
        return
    # The permit decides between two recorded steps, which must therefore not wait for each other.
    is_admitted = read_permit(node.state_view, node.domain, case.node_id).HasField("grant_time")
    status = case.groups.read(group, counts_proposals=change.stage is Stage.PROPOSED and not is_admitted)

    def find_wait(touched: Touched) -> GroupWait | None:
        return status.find_wait(case.node_id, touched and include_soaking_siblings(node.report, touched))

    if change.kind is ChangeKind.EDIT:
        names = find_differing_components(node, change.components or ())
        names = {name for name in names if not is_applying(node.report, name)}
        repairs = {name for name in names if is_down(node.report, name)}
        if (group_wait := find_wait(names)) and not find_wait(repairs):
            names -= repairs  # A repair must not wait with the changes of working components.
    else:
        # The next step also covers the components of a step in progress.
        is_replacement = case.is_next_step and find_step_in_progress(node.record) is not None
        group_wait = find_wait(None if is_replacement else change.components)
    if group_wait is not None:
        wait = Wait(drift_pb2.WAIT_REASON_GROUP, group_wait.describe(node.state_view, node.domain), group=group_wait)
        if not any(why.is_change for why in group_wait.blockers.values()):
            wait = wait._replace(remedy=case.format_override_command(group.name))
        yield from _limit_to(case, wait, names) if change.kind is ChangeKind.EDIT else [wait]


def _list_governing_sources(case: Case) -> list[str]:
    """Returns the policies and jobs whose exception can lift the group's limit for the change."""
    node, change = case.node, case.change
    return [
        source
        for source in node.assignments.exception_end_times_ms
        if source == change.source
        or (
            change.kind is ChangeKind.EDIT
            and source in node.assignments.histories
            and not node.list_policy_components(source).isdisjoint(change.components or ())
        )
    ]
