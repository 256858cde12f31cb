"""Per-node bit flags that stay in memory when a node is evicted, so that a fleet-wide scan loads only
relevant nodes. Enrollments are evicted too, because every node has one.
"""

import hashlib

from controller.fleet.lifecycle.evidence import is_stable
from controller.fleet.skew.unknown_data import list_unknown_features
from federation.events.aspects import (
    ACTUAL_STATE,
    AGENT_KEY,
    DESIRED_STATE,
    ENROLLMENT,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    PLACEMENT,
    TPM_BINDING,
)
from federation.events.codec import Write
from federation.state.state import FederationState
from federation.state.table import Aspects
from souverix.v1 import enrollment_pb2, lifecycle_pb2, node_pb2, observation_pb2, tpm_pb2

#: The node exists, and this domain is its home.
IS_HOME = 1

#: The node's lifecycle state, such as maintenance, has an expiry time.
EXPIRES = 2

#: The node's inventory refers to blobs, and the node has not been deleted.
HAS_BLOBS = 4

#: A link state is recorded for the node.
HAS_LINK = 8


#: An automatic lifecycle transition may apply to the node.
MAY_TRANSITION = 16

#: The node has been moved out of this domain.
HAS_LEFT = 32

#: The enrollment is pending, or gave a known TPM new keys.
MAY_NEED_REVIEW = 64

#: The node has been deleted, and its last inventory refers to blobs.
HAD_BLOBS = 128

#: The subject has a field, enum value or event type from a later release, or an override that names a policy.
HAS_UNKNOWN_DATA = 256

#: The node has one of `MACHINE_ASPECTS`.
HAS_MACHINE = 512

#: The node index has no row for a node that was deleted or has moved away. The remaining bits of its flags therefore
#: contain a hash of its blob references, so that nodes with the same blobs can be grouped without reading them.
BLOBS_HASH_SHIFT = 10

#: The aspects that a node gets only after a machine has connected, or enrolled with its TPM.
MACHINE_ASPECTS = (AGENT_KEY, LINK_STATE, TPM_BINDING)


def compute_flags(domain: str, aspects: Aspects) -> int:
    """Computes a subject's flags. The subject must have no concurrent values."""
    override = aspects.get(DESIRED_STATE)
    names_policy = override and override[0].unchecked_body().policy
    flags = HAS_UNKNOWN_DATA if names_policy or list_unknown_features(aspects) else 0
    if enrollment := aspects.get(ENROLLMENT):
        record = enrollment[0].body_as(ENROLLMENT)
        has_new_keys = record.tpm.case in (tpm_pb2.TPM_CASE_CLEARED, tpm_pb2.TPM_CASE_REINSTALLED)
        if has_new_keys or record.stage == enrollment_pb2.ENROLLMENT_STAGE_PENDING:
            flags |= MAY_NEED_REVIEW
    placement, existence = aspects.get(PLACEMENT), aspects.get(EXISTENCE)
    is_deleted = existence and not existence[0].body_as(EXISTENCE).exists
    if placement:
        location = placement[0].body_as(PLACEMENT)
        if location.domain == domain and existence and not is_deleted:
            flags |= IS_HOME
        if location.moved_from_domain == domain:
            flags |= HAS_LEFT
    lifecycle_writes, inventory = aspects.get(LIFECYCLE), aspects.get(INVENTORY)
    lifecycle_state = lifecycle_writes[0].body_as(LIFECYCLE) if lifecycle_writes else lifecycle_pb2.LifecycleState()
    if lifecycle_state.HasField("expire_time"):
        flags |= EXPIRES
    report_writes = aspects.get(ACTUAL_STATE)
    # An invalid health value is treated as unset, so the report needs no validation.
    if not is_stable(lifecycle_state, report_writes[0].unchecked_body() if report_writes else node_pb2.ActualState()):
        flags |= MAY_TRANSITION
    if inventory and inventory[0].body_as(INVENTORY).blobs:
        flags |= HAD_BLOBS if is_deleted else HAS_BLOBS
        if not flags & IS_HOME:
            flags |= _hash_blobs(inventory[0].body_as(INVENTORY)) << BLOBS_HASH_SHIFT
    if LINK_STATE in aspects:
        flags |= HAS_LINK
    if not aspects.keys().isdisjoint(MACHINE_ASPECTS):
        flags |= HAS_MACHINE
    return flags


def _hash_blobs(inventory: observation_pb2.Inventory) -> int:
    """Returns a 48-bit hash, so that the flags and their checksum fit into SQLite integers."""
    digests = [(blob.digest, [chunk.digest for chunk in blob.chunks]) for blob in inventory.blobs]
    return int.from_bytes(hashlib.blake2b(repr(digests).encode(), digest_size=6).digest())


def may_change_flags(previous: Write[node_pb2.ActualState], report: Write[node_pb2.ActualState]) -> bool:
    """Returns whether `compute_flags` may have a different result after `report` has replaced `previous`."""
    return previous.unchecked_body().runtime.health != report.unchecked_body().runtime.health


def may_have_flags(state: FederationState, domain: str, subject: str, mask: int) -> bool:
    """Returns whether a subject may have any of the flags in `mask`.

    Always true for a subject that is in memory, because flags are only stored on eviction.
    """
    flags = state.table.mark(domain, subject)
    return flags is None or bool(flags & mask)


def list_flagged(state: FederationState, domain: str, mask: int, collection: str = "nodes") -> list[str]:
    """Returns the subjects in one of a domain's collections for which `may_have_flags` is true."""
    if (domain, collection) not in state.table.subjects:
        return []
    prefix = f"{collection}/"
    return [name for name in state.table.list_marked(domain, mask) if name.startswith(prefix)]
