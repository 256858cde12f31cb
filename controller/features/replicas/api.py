"""ReplicaService: lists the replicas of this controller, and removes one."""

from __future__ import annotations

from controller.auth.caller import Caller
from controller.errors.exceptions import WriteOutcomeUnknown, partial_write
from controller.eventlog.errors import LogError, OutcomeUnknown
from controller.features.replicas.content import ContentMethods
from controller.fleet.audit.entries import write_audit
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.rpc.services import Part
from federation.errors import InvalidField, NotFound, WrongState
from souverix.v1 import replica_pb2


class ReplicaMethods(Part):
    """The methods of one replica."""

    def __init__(
        self, replica: Replica, directory: ReplicaDirectory, content: ContentMethods
    ) -> None:
        super().__init__(replica)
        self._content = content
        self._directory = directory

    async def list_replicas(
        self, request: replica_pb2.ListReplicasRequest, caller: Caller
    ) -> replica_pb2.ListReplicasResponse:
        """Returns the replicas. Raises `LogError`."""
        etcd = self._directory.etcd
        has_members = etcd is not None and self._replica.config.log.member_address
        members = await etcd.members() if etcd is not None and has_members else {}
        leader = (await self._replica.log.current_leader() or "").partition("@")[0]
        response = replica_pb2.ListReplicasResponse(
            replicas=(await self._directory.read()).values()
        )
        lacking = self._content.lacking()
        for each in response.replicas:
            each.lacks_content = lacking.get(each.id, "")
            each.is_leader = each.id == leader
            if (member := members.get(each.member_address)) is not None:
                learner, voter = replica_pb2.MEMBER_STATE_LEARNER, replica_pb2.MEMBER_STATE_VOTER
                each.member_state = learner if member.isLearner else voter
            elif has_members:
                each.member_state = replica_pb2.MEMBER_STATE_ABSENT
        return response

    async def delete_replica(
        self, request: replica_pb2.DeleteReplicaRequest, caller: Caller
    ) -> replica_pb2.DeleteReplicaResponse:
        """Removes a replica. Raises `InvalidField`, `NotFound`, `WrongState`, `LogError`."""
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
