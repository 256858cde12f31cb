"""The RPCs that investigate and repair a state mismatch between this controller and a peer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

from controller.auth.caller import Caller
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.fleet.audit.entries import write_audit
from controller.replica.journal import RebuildRequired
from controller.replica.replica import REPLAY_READ_BYTES, Replica
from controller.rpc.services import ServicePart
from controller.sync.bundle.peers import reject_indirect_descendant, resolve_peer_id
from controller.sync.link_scope import get_link_scope
from controller.sync.links import Links
from federation.errors import InvalidField
from federation.rules.restrictions import KnownInvalidations
from souverix.v1 import controller_pb2

#: Delay before a replay starts. It lets the response reach the client, which would otherwise retry.
REPLAY_DELAY_S = 0.5


class VerificationMethods(ServicePart):
    """Implements DiffState and ReplayLog."""

    def __init__(self, replica: Replica, links: Links) -> None:
        super().__init__(replica)
        self._links = links

    async def diff_state(
        self, request: controller_pb2.DiffStateRequest, caller: Caller
    ) -> AsyncIterator[controller_pb2.DiffStateResponse]:
        """Streams the progress of a comparison with a peer, and then the differences that the caller may read.

        Raises `InvalidField` without a peer, `NotFound` for an unknown one, and `ServiceError` if it does not respond.
        """
        if not request.peer:
            raise InvalidField("peer", "is required; specify the parent or a child")
        self._replica.require_leader()
        config, verifier = self._replica.config, self._links.verifier
        peer_id = resolve_peer_id(config, self._state, request.peer)
        reject_indirect_descendant(config, self._state, peer_id)
        peer = get_link_scope(config, self._state, peer_id).peer
        await verifier.load(peer)
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        reply = controller_pb2.DiffStateResponse(verification=verifier.describe(peer, is_visible))
        if not reply.verification.mismatch:
            yield reply
            return
        diff = verifier.bundle_diffs.get(peer)
        if (driver := self._links.find_active_session(peer)) is not None:
            async with aclosing(verifier.diff(driver)) as steps:
                async for builder in steps:
                    diff, reply.compared_count = builder.result, builder.compared_count
                    yield controller_pb2.DiffStateResponse(compared_count=builder.compared_count)
        if diff is not None:
            visible = [entry for entry in diff.differences if is_visible(entry.domain)]
            reply.diff.differences.extend(visible)
            reply.diff.incomplete = diff.incomplete or len(visible) < len(diff.differences)
            reply.diff.peer_time.CopyFrom(diff.peer_time)
        yield reply

    async def replay_log(
        self, request: controller_pb2.ReplayLogRequest, caller: Caller
    ) -> AsyncIterator[controller_pb2.ReplayLogResponse]:
        """Checks that the log is readable, audits the request, and makes this replica rebuild its state.

        Raises `InvalidField` if the request is for another controller, `JournalClosed` on a standby, and `LogCorrupt`.
        """
        journal, identity = self._replica.journal(), self._replica.config.controller
        if request.controller != identity.id:
            raise InvalidField(
                "controller",
                f"must be {identity.id}, which received the request; to replay another controller's log, connect to it",
            )
        # A replica that discards its state and then finds a damaged commit can never start again.
        log, offset, end_offset = self._replica.log, 0, self._state.next_offset
        if isinstance(log, ArchivedLog):
            await log.prepare_verification()
        while offset < end_offset and (commits := await log.read(offset, REPLAY_READ_BYTES)):
            offset = commits[-1][0] + 1
            yield controller_pb2.ReplayLogResponse(commit_count=offset)
        record = caller.audit_record(
            "souverix.v1.ControllerService/ReplayLog",
            resource=f"controllers/{identity.id}",
            message=f"replica {identity.replica} rebuilds its state from the event log",
        )
        await journal.submit(lambda proposal: write_audit(proposal, record, domain=identity.domain))
        # The known invalidations are part of the suspect state, so the replay must discover them again.
        rebuild = RebuildRequired(KnownInvalidations())
        asyncio.get_running_loop().call_later(REPLAY_DELAY_S, journal.close_for_rebuild, rebuild)
        yield controller_pb2.ReplayLogResponse(replica=identity.replica, commit_count=offset)
