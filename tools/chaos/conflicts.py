"""Creates conflicts between the region and the zone, and resolves them at the end of a chaos run."""

from functools import partial

from souverix.v1.conflict_pb2 import ListConflictsRequest, RestoreConflictValueRequest
from souverix.v1.policy_pb2 import CreatePolicyRequest, UpdatePolicyRequest
from tools.chaos.cluster import Cluster, Retry
from tools.chaos.history import Contested, History, select
from tools.chaos.schedule import REGION, ROOT, ZONE


def create_conflict(cluster: Cluster, history: History, retry: Retry) -> None:
    """Edits one field of a new policy on both sides of a partition. Each edit has a copy that survives any restore."""
    key = f"contested-{len(select(history.events(), Contested))}"
    create = CreatePolicyRequest(
        request_id=f"{key}-creation", policy_id=key, domain=ZONE, spec={"tags": ["unused"]}, durable_at=ROOT
    )
    retry(partial(cluster.call, ZONE, create))
    with cluster.partitioned(ZONE):
        for domain, durable_at in ((ZONE, ""), (REGION, ROOT)):
            policy = {"name": f"domains/{ZONE}/policies/{key}", "spec": {"version": domain, "tags": ["unused"]}}
            update = UpdatePolicyRequest(request_id=f"{key}-{domain}", policy=policy, durable_at=durable_at)
            retry(partial(cluster.call, domain, update))
    history.record(Contested(key, versions=(REGION, ZONE), chosen=ZONE))


def resolve_conflicts(cluster: Cluster, history: History) -> None:
    """Restores the earlier edit of each contested policy. Raises `AssertionError` if a conflict is not listed yet."""
    conflicts = cluster.call(ZONE, ListConflictsRequest(page_size=1000)).conflicts
    names = {conflict.resource.rpartition("/")[2]: conflict.name for conflict in conflicts if not conflict.merged}
    for contested in select(history.events(), Contested):
        assert contested.key in names, f"{ZONE} lists no conflict for {contested.key}"
        request = RestoreConflictValueRequest(
            request_id=f"{contested.key}-resolution",
            name=names[contested.key],
            controller=f"{contested.chosen}-control",
        )
        cluster.call(ZONE, request)
