"""Reads the records of a controller's restores. `controller.fleet.recovery` writes them."""

from federation.events.aspects import LOG_ROLLED_BACK
from federation.events.codec import Write
from federation.events.identifiers import Identity, Key
from federation.events.incarnations import get_generation_end, is_restored, is_valid_incarnation
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import LogRolledBack


def is_valid_restore_record(write: Write[LogRolledBack], controller: str) -> bool:
    """Returns whether `controller` wrote a restore record, and claims no incarnation of a later key generation."""
    incarnation = write.body().incarnation
    return (
        # A parent copies the incarnation into its own records, so it must not accept an arbitrary string.
        (not incarnation or is_valid_incarnation(incarnation))
        and write.origin.controller == controller
        and incarnation <= get_generation_end(write.origin.incarnation)
    )


def is_catching_up_with_parent(state: FederationState, identity: Identity) -> bool:
    """Returns whether this controller has a parent, and has not finished the recovery from its latest restore."""
    controller, incarnation = identity.origin
    if not state.authority.list_upstream_controllers(controller):
        return False
    writes = state.siblings(Key(identity.domain, f"controllers/{controller}", LOG_ROLLED_BACK))
    records = [write.body() for write in writes if is_valid_restore_record(write, controller)]
    if not records:
        return is_restored(incarnation)
    latest = max(records, key=lambda record: record.incarnation)
    is_unrecorded = is_restored(incarnation) and latest.incarnation < incarnation
    return is_unrecorded or not latest.HasField("end_time")
