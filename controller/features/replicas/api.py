"""ReplicaService: lists the replicas of this controller, and removes one."""

from __future__ import annotations

from controller.auth.caller import Caller
from controller.errors.exceptions import WriteOutcomeUnknown, partial_write
from controller.eventlog.errors import LogError, OutcomeUnknown
from controller.features.replicas.availability import AvailabilityMonitor
from controller.features.replicas.content import ContentMethods
from controller.fleet.audit.entries import write_audit
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from federation.errors import InvalidField, NotFound, WrongState
from souverix.v1 import replica_pb2


class ReplicaMethods(ServicePart):
    """The methods of one replica."""

    def __init__(
        self,
        replica: Replica,
        directory: ReplicaDirectory,
        content: ContentMethods,
        availability: AvailabilityMonitor,
    ) -> None:
        super().__init__(replica)
        self._availability = availability
        self._content = content
        self._directory = directory

    async def list_replicas(
        self, request: replica_pb2.ListReplicasRequest, caller: Caller
    ) -> replica_pb2.ListReplicasResponse:
        """Returns the replicas with their liveness, and the remaining fault tolerance."""
        response = await self._availability.observe()
        lacking = self._content.lacking()
        for each in response.replicas:
            each.missing_content = lacking.get(each.id, "")
        return response

    async def delete_replica(
        self, request: replica_pb2.DeleteReplicaRequest, caller: Caller
    ) -> replica_pb2.DeleteReplicaResponse:
        """Removes a replica. Raises `InvalidField`, `NotFound`, `WrongState`, `WriteOutcomeUnknown`, `LogError`."""
        journal, config, etcd = self._replica.journal(), self._replica.config, self._directory.etcd
        name = request.replica
        if not name:
            raise InvalidField("replica", "is required")
        if name == config.controller.replica:
            raise WrongState(f"{name} is the leader: stop it first, and ask another replica")
        found = (await self._directory.read()).get(name)
        if etcd is None or found is None:
            raise NotFound(f"{config.controller.id} has no replica {name[:63]!r}")
        if found.member_address:
            try:
                await etcd.remove_member(found.member_address)
            except OutcomeUnknown as error:
                raise WriteOutcomeUnknown(
                    f"etcd did not confirm the removal of {name}: {error}"
                ) from error
            except LogError as error:
                raise WrongState(
                    f"etcd has not removed the member of {name} ({error}); start the other replicas, and try again"
                ) from error
        record = caller.audit_record(
            "souverix.v1.ReplicaService/DeleteReplica",
            resource=f"controllers/{config.controller.id}",
            changes=[{"field": "replica", "old_value": name}],
            details={"replica": name, "address": found.address},
        )
        with partial_write(f"the removal of {name}"):
            await journal.submit(lambda p: write_audit(p, record, domain=self._own_domain))
            await etcd.delete(name)
        return replica_pb2.DeleteReplicaResponse()
