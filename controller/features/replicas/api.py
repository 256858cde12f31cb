"""ReplicaService: lists and deletes this controller's replicas."""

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
    """Implements the ReplicaService RPCs."""

    def __init__(
        self, replica: Replica, directory: ReplicaDirectory, content: ContentMethods, availability: AvailabilityMonitor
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
        missing_content = self._content.lagging_replicas()
        for entry in response.replicas:
            entry.missing_content = missing_content.get(entry.id, "")
        return response

    async def delete_replica(
        self, request: replica_pb2.DeleteReplicaRequest, caller: Caller
    ) -> replica_pb2.DeleteReplicaResponse:
        """Removes a replica and its etcd member, if it has one.

        Raises:
            InvalidField: If no replica is specified.
            NotFound: If the replica does not exist.
            WrongState: If the replica is the leader, or etcd rejects the member's removal.
            WriteOutcomeUnknown: If the removal may have partially taken effect.
            LogError: If the replica directory cannot be read.
        """
        journal, config, etcd = self._replica.journal(), self._replica.config, self._directory.etcd
        name = request.replica
        if not name:
            raise InvalidField("replica", "is required")
        if name == config.controller.replica:
            raise WrongState(
                f"cannot delete replica {name} while it is the leader; stop it, then send the request to "
                "another replica"
            )
        entry = (await self._directory.read()).get(name)
        if etcd is None or entry is None:
            raise NotFound(f"{config.controller.id} has no replica {name[:63]!r}")
        if entry.member_address:
            try:
                await etcd.remove_member(entry.member_address)
            except OutcomeUnknown as error:
                raise WriteOutcomeUnknown(f"etcd did not confirm the removal of {name}: {error}") from error
            except LogError as error:
                raise WrongState(
                    f"failed to remove the etcd member of replica {name}: {error}; start the other replicas and retry"
                ) from error
        record = caller.audit_record(
            "souverix.v1.ReplicaService/DeleteReplica",
            resource=f"controllers/{config.controller.id}",
            changes=[{"field": "replica", "old_value": name}],
            details={"replica": name, "address": entry.address},
        )
        with partial_write(f"the removal of {name}"):
            await journal.submit(lambda proposal: write_audit(proposal, record, domain=self._own_domain))
            await etcd.delete(name)
        return replica_pb2.DeleteReplicaResponse()
