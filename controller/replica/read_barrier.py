"""Lets a read wait for everything that a domain's master-of-record had written when the read started.

An open link does not show that no write is on its way. The reading controller therefore asks the master-of-record for
the position of its control stream, and waits until it has applied that position, like Raft's ReadIndex. The question
travels like a forwarded write, but in the controller's own name.
"""

from typing import Final

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ForwardedStatus, ServiceError
from controller.replica.read_your_writes import MAX_WAIT_S, WriteArrivalWaiter
from controller.replica.writes import Forwarder
from federation.events.identifiers import Identity, Lane, Origin, StreamId
from federation.state.state import FederationState
from souverix.v1.receipt_pb2 import WriteReceipt

#: The method name of the forwarded question. Its request is a domain ID, and its response a `WriteReceipt`.
READ_POSITION: Final = "ReadPosition"


def read_position(state: FederationState, identity: Identity, request: bytes, caller: Caller) -> bytes:
    """Answers `READ_POSITION`. A controller learns nothing about a domain whose events it does not receive."""
    domain, tree = request.decode(errors="replace"), state.authority
    receipt = WriteReceipt(controller=identity.controller, incarnation=identity.incarnation)
    reader_domain = tree.find_domain_served_by(caller.via[0]) or ""
    is_related = tree.is_within(domain, reader_domain) or tree.is_within(reader_domain, domain)
    stream = StreamId(domain, Origin(identity.controller, identity.incarnation), Lane.CONTROL)
    if is_related and (sequence := state.received(stream)):
        receipt.positions.add(domain=domain, lane=int(stream.lane), sequence=sequence)
    return receipt.SerializeToString()


async def await_master_writes(
    forwarder: Forwarder, arrivals: WriteArrivalWaiter, reader: Identity, master_of_record: str, domain: str
) -> None:
    """Waits until the master-of-record's writes to a domain are applied here. Raises `ServiceError` if they are not."""
    caller = Caller(f"controller:{reader.controller}", reader.controller, issued_by=reader.domain)
    try:
        response = await forwarder.forward(master_of_record, READ_POSITION, domain.encode(), caller)
    except (ForwardedStatus, ServiceError) as error:
        # Release 0.1.0 does not know the question. Its answer still shows that the route works.
        if isinstance(error, ForwardedStatus) and error.code == grpc.StatusCode.UNIMPLEMENTED.value[0]:
            return
        raise _build_unconfirmed_error(master_of_record, domain) from error
    if not await arrivals.wait_for_receipts([WriteReceipt.FromString(response)], MAX_WAIT_S):
        raise _build_unconfirmed_error(master_of_record, domain)


def _build_unconfirmed_error(master_of_record: str, domain: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.UNAVAILABLE,
        "NOT_CURRENT",
        f"the latest writes of {master_of_record} to {domain} may not have arrived; query that controller, or allow "
        "stale reads",
        {"domain": domain},
    )
