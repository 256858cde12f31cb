"""JobService: commands that the rollout engine runs once on each selected node."""

from typing import Any

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import take_node_snapshot
from controller.features.rollouts.groups import group_warnings
from controller.features.rollouts.plan import coverage_warnings, filter_warnings, plan_rollout, site_warnings
from controller.features.rollouts.status import build_rollout_message
from controller.features.rollouts.waves import Rows, check_filter, check_strategy_filters
from controller.fleet.assignment.redundancy_groups import find_touched_components
from controller.fleet.commands.issuing import check_action
from controller.fleet.commands.script_results import SMALL_RESULT_BYTES, choose_result_limit
from controller.fleet.gate.changes import Change, ChangeKind
from controller.fleet.resource import JOB_KIND
from controller.fleet.rollouts.jobs import DAY_MS, DEFAULT_TTL_MS, MAX_TTL_MS, read_job
from controller.fleet.state_view import StateView, set_time
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.hops import estimate_unscheduled_delay_ms
from controller.readmodel.filter import build_rollout_filter
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.rpc.request_fields import check_enums, check_selections
from controller.rpc.resources import ResourceMethods
from federation.errors import InvalidField
from federation.limits.strategies import check_strategy_limits
from federation.limits.values import check_size
from souverix.v1 import job_pb2


class JobMethods(ResourceMethods[job_pb2.Job]):
    """Implements JobService on one replica."""

    kind = JOB_KIND
    records_certificate = True

    def check(self, spec: job_pb2.JobSpec) -> None:
        """Validates a job spec. Raises `InvalidWrite` with the path of the invalid field."""
        check_size(spec, "spec")
        if not spec.HasField("action"):
            raise InvalidField("spec.action", "is required")
        check_action(spec.action)
        if spec.action.apply_desired_state.lift_hold:
            raise InvalidField(
                "spec.action.apply_desired_state.lift_hold",
                "is not allowed in a job, which could lift a later hold; issue a command instead",
            )
        check_filter(spec.node_filter, "spec.node_filter")
        if spec.strategy.component_order:
            raise InvalidField("spec.strategy.component_order", "applies only to policies")
        check_strategy_limits(spec.strategy, "spec.strategy")
        check_strategy_filters(spec.strategy, "spec.strategy")
        if spec.HasField("ttl") and not 0 < spec.ttl.ToMilliseconds() <= MAX_TTL_MS:
            raise InvalidField("spec.ttl", f"must be positive and at most {MAX_TTL_MS // DAY_MS} days")

    async def create(self, request: job_pb2.CreateJobRequest, caller: Caller) -> Any:
        """Creates a job. The default TTL allows for the time to cross the subtree's manual and opportunistic links."""
        tree = self._state.authority
        delay_ms = max(
            (
                estimate_unscheduled_delay_ms(tree, self._own_domain, domain)
                for domain in tree.list_subtree(request.domain)
            ),
            default=0,
        )
        # The TTL is stored, because all controllers must agree on the deadline even if the sync frequency changes.
        if delay_ms and request.HasField("spec") and not request.spec.HasField("ttl"):
            request.spec.ttl.FromMilliseconds(min(DEFAULT_TTL_MS + delay_ms, MAX_TTL_MS))
        return await super().create(request, caller)

    async def complete(self, domain: str, spec: job_pb2.JobSpec) -> job_pb2.JobSpec:
        """Adds a script's result limit. It is stored, because a zone cannot count the job's nodes in other zones."""
        stored = job_pb2.JobSpec()
        stored.CopyFrom(spec)
        stored.ClearField("max_result_bytes")
        if spec.action.HasField("run_script"):
            _, rows = await self._select_nodes(domain, spec)
            # If no node matches here, the targets are in domains whose nodes this controller cannot select.
            stored.max_result_bytes = choose_result_limit(len(rows)) if len(rows) else SMALL_RESULT_BYTES
        return stored

    async def _select_nodes(self, domain: str, spec: job_pb2.JobSpec) -> tuple[Snapshot, Rows]:
        """Returns a snapshot of a job's subtree, and the rows that the job's filter selects."""
        replica = self._replica
        await replica.nodes.catch_up()
        subtree = self._state.authority.list_subtree(domain)
        snapshot = take_node_snapshot(replica, get_current_freshness(replica), subtree)
        rows = np.flatnonzero(snapshot.columns.in_domains(set(subtree)))
        return snapshot, rows[build_rollout_filter(spec.node_filter, domain)(snapshot, rows)]

    def fill_computed_fields(self, resource: job_pb2.Job, state_view: StateView, subject: str) -> None:
        """Adds the job's deadline and progress."""
        if job := read_job(state_view, resource.name):
            set_time(resource.expire_time, job.expire_ms)
        if status := build_rollout_message(state_view, resource.name):
            resource.rollout.CopyFrom(status)

    async def preview_job(self, request: job_pb2.PreviewJobRequest, caller: Caller) -> job_pb2.PreviewJobResponse:
        """Plans a job without creating it. Raises `InvalidWrite`, `NotFound`."""
        state, replica, spec = self._state, self._replica, request.spec
        domain, _ = self.kind.parse_name(request.name)
        if not request.HasField("spec"):
            raise InvalidField("spec", "is required")
        check_enums(request)
        check_selections(request)
        self._validate(spec)
        check_domain(state, domain)
        snapshot, rows = await self._select_nodes(domain, spec)
        change = Change(ChangeKind.JOB, find_touched_components(spec.action), source=request.name)
        plan, blockers = plan_rollout(state, replica.nodes.groups, snapshot, change, spec.strategy, rows)
        if spec.strategy.needs_approval:
            blockers.append("the job requires another user's approval")
        warnings = [
            *site_warnings(plan),
            *filter_warnings(state, domain, spec.strategy, spec.node_filter),
            *group_warnings(state, replica.nodes.groups, snapshot, request.name, rows, change.components),
            *coverage_warnings(replica, domain),
        ]
        return job_pb2.PreviewJobResponse(plan=plan, blockers=blockers, warnings=warnings)
