"""JobService: commands that the rollout engine runs once on each selected node."""

from __future__ import annotations

from controller.features.rollouts.status import rollout_message
from controller.features.rollouts.waves import check_filter, check_strategy
from controller.fleet.command.issuing import check_action
from controller.fleet.facts import Facts, set_time
from controller.fleet.resource import ResourceKind
from controller.fleet.rollout.jobs import DAY_MS, MAX_TTL_MS, job_of
from controller.fleet.twin.fields import check_size, check_text
from controller.rpc.resources import ResourceMethods
from federation.errors import InvalidField
from federation.events.aspects import JOB
from souverix.v1 import job_pb2


class JobMethods(ResourceMethods[job_pb2.Job]):
    """The jobs of one replica."""

    kind = ResourceKind(job_pb2.Job, "jobs", JOB)

    def check(self, spec: job_pb2.JobSpec) -> None:
        """Validates a job. Raises `InvalidWrite`, which names the field."""
        check_size(spec, "spec")
        if not spec.HasField("action"):
            raise InvalidField("spec.action", "is required")
        check_action(spec.action)
        check_filter(spec.node_filter, "spec.node_filter")
        check_strategy(spec.strategy, "spec.strategy")
        check_text(spec.override_constraints, "spec.override_constraints")
        if spec.HasField("ttl") and not 0 < spec.ttl.ToMilliseconds() <= MAX_TTL_MS:
            raise InvalidField(
                "spec.ttl", f"must be positive and at most {MAX_TTL_MS // DAY_MS} days"
            )

    def complete(self, resource: job_pb2.Job, facts: Facts, subject: str) -> None:
        """Adds the job's deadline and progress."""
        if job := job_of(facts, resource.name):
            set_time(resource.expire_time, job.expire_ms)
        if status := rollout_message(facts, resource.name):
            resource.rollout.CopyFrom(status)
