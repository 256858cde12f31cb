"""The only reader of script output. Every other reader of a delivery uses `get_delivery`, which withholds it."""

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery, get_delivery_key, get_delivery_record
from controller.pki.script_output import decrypt_output
from controller.replica.replica import Replica
from federation.state.data_policy import BLOBS, restricting_domain
from souverix.v1 import command_pb2


def read_delivery(replica: Replica, caller: Caller, target: DeliveryTarget) -> command_pb2.Delivery:
    """Returns a delivery, with its script's output if the caller's role and the domain's data policy allow that."""
    state = replica.state
    delivery = get_delivery(state, target)
    if not delivery.HasField("script_result") or not replica.authorizer.allows(Role.OPERATOR, caller, target.domain):
        return delivery
    own_domain = replica.config.controller.domain
    # An upstream log still has the output that arrived before the domain restricted it.
    for reader_domain in (own_domain, caller.issued_by or own_domain):
        if restricted_by := restricting_domain(state, BLOBS, target.domain, reader_domain):
            delivery.script_result.restricting_domain = restricted_by
            return delivery
    if record := get_delivery_record(state, get_delivery_key(target)):
        stored = record.body().script_result
        if (result := decrypt_output(replica.signer.storage_key, stored)) is not None:
            delivery.script_result.CopyFrom(result)
        else:
            delivery.script_result.restricting_domain = stored.restricting_domain
    return delivery
