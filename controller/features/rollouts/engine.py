"""Decides and drafts what a controller does next about its rollouts. It does no I/O, so the simulation runs it too.

The engine is driven by events and deadlines. `note` and `note_rows` return the runs to decide again. A finished run
keeps no state here, and wakes up only when its policy changes or a node falls behind.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np

from controller.features.rollouts.accounts import has_slots
from controller.features.rollouts.counts import Counts, added_up
from controller.features.rollouts.nodes import OwnNodes, RolloutNodes, Selection, Start
from controller.features.rollouts.progress import set_state
from controller.features.rollouts.roles import Roles
from controller.features.rollouts.rollout import (
    Rollout,
    record_of,
    rollout_of,
    source_of,
    why_unapproved_below,
)
from controller.features.rollouts.run import (
    NextRun,
    Stop,
    Surroundings,
    holder_of,
    next_run,
    surroundings_of,
)
from controller.features.rollouts.starting import start_job_steps, start_policy_steps
from controller.features.rollouts.states import Situation, state_in
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.record import Step, assignment_of, step_of
from controller.fleet.facts import Facts, set_time
from controller.fleet.revisions import marks
from controller.fleet.rollouts.runs import Run, run_of, runs_in
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from federation.events import aspects
from federation.events.identifiers import Key, Origin
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import Standings
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

#: Aspects of a node that change how it is counted. Its row is refreshed before the next decision.
_NODE_ASPECTS: Final = (
    aspects.NODE_ASSIGNMENT,
    aspects.EXISTENCE,
    aspects.PLACEMENT,
    aspects.NODE_SPEC,
    aspects.DESIRED_STATE,
    aspects.LIFECYCLE,
)

#: Aspects that can affect every run: freezes, approval requirements and clashing domain IDs.
_DOMAIN_ASPECTS: Final = (aspects.DOMAIN_SPEC, aspects.APPROVAL_REQUIREMENT, aspects.NAME_COLLISION)

_JOB_ENDED: Final = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_EXPIRED)


class Decision(NamedTuple):
    """What a domain does next about one rollout."""

    rollout: Rollout
    #: The record and the marks to write, or None if they are up to date.
    update: NextRun | None = None
    starts: Sequence[Start] = ()
    #: When to decide again even if nothing happens, in milliseconds since the epoch.
    deadline_ms: int | None = None
    #: Whether the controller stands in for the master-of-record.
    unconfirmed: bool = False

    @property
    def has_writes(self) -> bool:
        """Whether the decision must be passed to `Engine.write`."""
        return self.update is not None or bool(self.starts)


class _Active(NamedTuple):
    """An unfinished run."""

    nodes: RolloutNodes
    #: Which changes of any row in the domain wake the run. A node that is behind always does.
    wakes_on: NodeChange


class Engine:
    """Drives the rollouts of `controller` for one leadership term. The caller keeps `roles` up to date."""

    def __init__(self, state: FederationState, controller: str, live: LiveColumns) -> None:
        self._state, self._controller, self._live = state, controller, live
        self.roles = Roles(state, controller)
        self._active: dict[str, dict[Run, _Active]] = {}
        #: The nodes whose rows must be refreshed, or None for all outdated rows.
        self._changed: set[str] | None = None

    def runs(self) -> list[Run]:
        """Returns all runs that this controller drives or was driving. Decide them again when the roles change."""
        self._changed = None
        domains = filter(self.roles.drives, self._state.authority.records)
        return [run for each in domains for run in runs_in(self._state, each)] + self._all_active()

    def active_in(self, domain: str) -> list[Run]:
        """Returns a domain's unfinished runs. Decide them again when a child connects or disconnects."""
        return list(self._active.get(domain, ()))

    def note(self, applied: AppliedCommit) -> list[Run]:
        """Returns the runs that a commit affects."""
        if applied.authority_changed or applied.of(*_DOMAIN_ASPECTS):
            return self.runs()
        runs = [run for key in applied.except_nodes() for run in self._runs_reading(key)]
        domains: dict[str, None] = {}
        for domain, subject, _ in applied.of(*_NODE_ASPECTS):
            if self._active.get(domain) and subject.startswith("nodes/"):
                domains[domain] = None
                if self._changed is not None:
                    self._changed.add(subject)
        return list(
            dict.fromkeys([*runs, *(run for domain in domains for run in self._active[domain])])
        )

    def note_rows(self, rows: Rows, change: NodeChange) -> list[Run]:
        """Returns the runs that are affected by updated rows of the read model."""
        if change is NodeChange.MEASUREMENTS and not any(self._active.values()):
            return []
        columns, runs = self._live.columns, []
        codes = (columns.column(name, rows).tolist() for name in ("domain", "standings"))
        for domain_code, standings_code in sorted(set(zip(*codes, strict=True))):
            domain = columns.values["domain"].values[domain_code]
            runs += [
                run for run, each in self._active.get(domain, {}).items() if change & each.wakes_on
            ]
            if (
                standings_code
                and change is not NodeChange.MEASUREMENTS
                and self.roles.drives(domain)
            ):
                behind = policies_behind(columns.values["standings"].values[standings_code])
                runs += [Run(domain, *each) for each in behind]
        return runs

    def refresh(self, limit: int) -> bool:
        """Refreshes about `limit` rows that decisions depend on. Returns whether all of them are up to date."""
        live = self._live
        if live.has_stale_rows():
            live.work(limit)
            return False
        if self._changed is None:
            self._changed = set(live.outdated() or ())
        live.update_now([self._changed.pop() for _ in range(min(limit, len(self._changed)))])
        return not self._changed

    def is_needed(self, run: Run) -> bool:
        """Returns whether a run may have work to do. Unstaged policies and ended jobs normally have none."""
        return self._rollout_of(run) is not None

    def decide(
        self, run: Run, origin: Origin, now_ms: int, unreachable: Collection[str] = ()
    ) -> Decision | None:
        """Returns what to do about a run, or None if it is not needed. Call `refresh` first.

        `unreachable` lists the child domains that are disconnected. Raises `InvalidWrite` for an invalid filter.
        """
        state, rollout = self._state, self._rollout_of(run)
        active = self._active.get(run.domain, {}).pop(run, None)
        if rollout is None:
            return None
        before = record_of(state, run, run.domain)
        stands_in = self.roles.stands_in(run.domain)
        holder = before.holder if stands_in else holder_of(before, state, run.domain, origin)
        if rollout.job and rollout.job.has_expired(now_ms):
            return _expire(rollout, before, holder) if run.is_owner and not stands_in else None
        nodes = active.nodes if active else None
        if (
            nodes is None
            or nodes.rollout != rollout
            or nodes.rollout.history is not rollout.history
        ):
            nodes = RolloutNodes(state, rollout)
        selection = nodes.select(Snapshot(self._live.columns, now_ms, {}))
        around = surroundings_of(state, rollout, unreachable)
        own = self._with_silent_children(
            selection.summary(nodes.wave_count), rollout, around, selection.snapshot
        )
        if not rollout.is_stable:
            own = own._replace(expects_nodes=nodes.expects_nodes(selection))
        if own.failed and not (rollout.job or rollout.is_aborted):
            own = own._replace(sample_failure=_describe_failure(state, run, own.failed[0]))
        if not (can_deliver := self.roles.can_deliver(run.domain)):
            own = own._replace(demand=0)

        # A child's stop takes effect here in the same commit as the counts that caused it.
        adopts = rollout.id is not None and marks.adopted(state, rollout.id, run.domain) is not None
        update = next_run(
            before, holder, replace(rollout, is_paused=True) if adopts else rollout, around, own
        )
        if not update.is_finished:
            self._active.setdefault(run.domain, {})[run] = _Active(
                nodes, _wakes_on(rollout, selection)
            )
        starts = selection.starts(update.slots, is_covered=update.is_covered) if can_deliver else []
        if stands_in:
            update, starts = self._as_stand_in(rollout, before, update.stop, selection)
        if adopts or update.stop:
            return Decision(rollout, update, unconfirmed=stands_in)
        deadlines_ms = (
            nodes.deadline_ms(selection),
            rollout.job.expire_ms if rollout.job else None,
        )
        return Decision(
            rollout,
            update if update.record != before or update.promotes else None,
            starts,
            min(filter(None, deadlines_ms), default=None),
            stands_in,
        )

    def write(self, proposal: Proposal, decision: Decision) -> Decision | None:
        """Drafts a decision, and returns what is left for the next commit. Decide the run again afterwards."""
        rollout, update, starts, _, unconfirmed = decision
        run, roles = rollout.run, self.roles
        # A draft can wait, for example for disk space, and the role or the policy can change meanwhile.
        has_role = roles.drives(run.domain) and roles.stands_in(run.domain) == unconfirmed
        if not has_role or rollout_of(proposal, run) != rollout:
            return None
        if update is not None:
            self._write_update(proposal, rollout, update, unconfirmed=unconfirmed)
        if not starts:
            return None
        if rollout.job:
            start_job_steps(proposal, rollout, rollout.job, starts, self._controller)
            return None
        rest = start_policy_steps(
            proposal, rollout, starts, self._controller, unconfirmed=unconfirmed
        )
        return decision._replace(update=None, starts=rest) if rest else None

    def _as_stand_in(
        self, rollout: Rollout, before: RolloutRun, stop: Stop | None, selection: Selection
    ) -> tuple[NextRun, list[Start]]:
        """Returns what may be done without the master-of-record: a stop, and the steps that spend no slot."""
        # The record does not change, so only the marks show whether these failures were already handled.
        if stop and not self._stopped(self._state, rollout, stop, selection.snapshot.now_ms):
            stop = None
        starts = selection.starts_without_budget(may_pin=self.roles.may_operate_isolated())
        return NextRun(before, stop=stop), starts

    def _stopped(
        self, facts: Facts, rollout: Rollout, stop: Stop, now_ms: int
    ) -> marks.Draft | None:
        if rollout.id is None:
            return None
        domain, principal = rollout.run.domain, f"controller:{self._controller}"
        return marks.stopped(
            facts, rollout.id, domain, **stop._asdict(), principal=principal, now_ms=now_ms
        )

    def _write_update(
        self, proposal: Proposal, rollout: Rollout, update: NextRun, *, unconfirmed: bool
    ) -> None:
        run, record, now_ms = rollout.run, update.record, proposal.wall_ms
        principal = f"controller:{self._controller}"

        def write_marks(draft: marks.Draft | None) -> None:
            if draft is not None:
                proposal.write(*draft[0], draft[1], principal=principal, unconfirmed=unconfirmed)

        if rollout.id is not None:
            if stop := update.stop:
                write_marks(self._stopped(proposal, rollout, stop, now_ms))
            write_marks(adopted := marks.adopted(proposal, rollout.id, run.domain))
            if update.promotes and adopted is None:
                write_marks(marks.promoted(proposal, rollout.id, now_ms))
            if (stop or adopted) and run.is_owner and (stopped := rollout_of(proposal, run)):
                state = record.state
                set_state(record, stopped)
                if record.state != state:
                    record.ClearField("state_time")
        if record.state and not record.HasField("state_time"):
            set_time(record.state_time, now_ms)
        if not unconfirmed and record != record_of(proposal, run, run.domain):
            proposal.write(*run.key_in(run.domain), record, principal=principal)

    def _all_active(self) -> list[Run]:
        return [run for runs in self._active.values() for run in runs]

    def _rollout_of(self, run: Run) -> Rollout | None:
        """Returns the rollout of a run that is needed."""
        state = self._state
        is_own = self.roles.drives(run.domain) and state.authority.is_within(run.domain, run.owner)
        if not is_own or (rollout := rollout_of(state, run)) is None:
            return None
        own, lead = record_of(state, run, run.domain), record_of(state, run, run.owner)
        if rollout.job:
            has_ended = lead.state in _JOB_ENDED or (
                lead.state == rollout_pb2.ROLLOUT_STATE_ABORTED and not lead.used
            )
            return None if has_ended and rollout.is_counted_in(lead) else rollout
        if rollout.is_staged or own.state not in (0, rollout_pb2.ROLLOUT_STATE_COMPLETED):
            return rollout
        if run.is_owner and (rollout.unapproved or why_unapproved_below(state, run)):
            return rollout
        # The accounts of an earlier staged revision must still be settled.
        tree = state.authority
        neighbors = (run.domain, tree.records[run.domain].parent, *tree.children_of(run.domain))
        return (
            rollout if any(has_slots(record_of(state, run, each)) for each in neighbors) else None
        )

    def _runs_reading(self, key: Key) -> Iterable[Run]:
        """Returns the runs that depend on a key that does not belong to a node."""
        tree = self._state.authority
        if key.aspect == aspects.ROLLOUT_RUN and (run := run_of(key.domain, key.subject)):
            parent = (tree.path_of(run.domain) or ())[-2:-1]
            readers = (
                tree.subtree_of(run.owner)
                if run.is_owner
                else (*parent, run.domain, *tree.children_of(run.domain))
            )
            return [run._replace(domain=each) for each in readers if self.roles.drives(each)]
        if source := source_of(key):
            self._changed = None
            return [
                source._replace(domain=each)
                for each in tree.subtree_of(source.owner)
                if self.roles.drives(each)
            ]
        if _is_about_releases(key):
            return self._all_active()
        return ()

    def _with_silent_children(
        self, own: OwnNodes, rollout: Rollout, around: Surroundings, snapshot: Snapshot
    ) -> OwnNodes:
        """Adds the nodes of children that have not reported as deferred, so that no node is missing from the counts."""
        if not around.silent:
            return own
        domains = {
            each for child in around.silent for each in self._state.authority.subtree_of(child)
        }
        rows = np.flatnonzero(snapshot.columns.in_domains(domains))
        waves = RolloutNodes(self._state, rollout).classify(snapshot, rows).waves
        deferred = [Counts(deferred=count) for count in np.bincount(waves).tolist()]
        return own._replace(waves=added_up([own.waves, deferred]))


def affects_assignments(key: Key) -> bool:
    """Returns whether a key belongs to a policy, job, release or domain setting that steps depend on."""
    return key.aspect in _DOMAIN_ASPECTS or _is_about_releases(key) or source_of(key) is not None


def _is_about_releases(key: Key) -> bool:
    return (
        key.subject.startswith(("artifacts/", "releases/")) or key.aspect == aspects.SUPPLY_POLICY
    )


def _describe_failure(state: FederationState, run: Run, node: str) -> str:
    step = step_of(assignment_of(state, run.domain, f"nodes/{node}"), run.name) or Step()
    return ": ".join(filter(None, (f"{node} failed", step.reason)))


def _expire(rollout: Rollout, before: RolloutRun, holder: str) -> Decision:
    """Ends a job at its deadline, keeping its last counts. The promotion makes its successful steps inert."""
    record = RolloutRun()
    record.CopyFrom(before)
    record.MergeFrom(
        RolloutRun(holder=before.holder or holder, revision=rollout.revision, target=rollout.target)
    )
    record.state, record.reason = state_in(Situation(rollout, is_expired=True))
    record.is_stalled = False
    record.ClearField("state_time")
    return Decision(rollout, NextRun(record, promotes=True))


def _wakes_on(rollout: Rollout, selection: Selection) -> NodeChange:
    """Returns which row changes matter to an unfinished run. One that only waits for offline nodes needs none."""
    is_behind, wakes_on = selection.flag("is_behind"), NodeChange.NOTHING
    if (
        rollout.job
        or not rollout.is_stable
        or (selection.in_state("deferred", "blocked") & ~is_behind).any()
    ):
        wakes_on |= NodeChange.FACTS
    deferred = selection.rows[selection.in_state("deferred") & is_behind]
    if len(deferred) and is_reachable(selection.snapshot, deferred).any():
        wakes_on |= NodeChange.MEASUREMENTS
    return wakes_on | NodeChange.POLICIES


@lru_cache(256)
def policies_behind(standings: bytes) -> list[tuple[str, str]]:
    """Returns the domain and subject of each policy whose target a node does not hold."""
    policies = sorted(Standings.FromString(standings).policies.items())
    names = (name.split("/", 2) for name, standing in policies if not standing.holds_target)
    return [(owner, subject) for _, owner, subject in names]
