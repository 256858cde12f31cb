"""Tells whether all deliveries of a command have finished, without reading them.

A command's *balance* is the XOR of a hash of each target node and a hash of each node whose delivery has finished.
It is zero when the two sets are equal, in whichever order the records arrive:

    record                     balance
    n1 SUCCEEDED               h(n1)
    command for n1 and n2      h(n2)
    n2 DISPATCHED              h(n2)
    n2 EXPIRED                 0

Unlike a count, the balance cannot mistake a delivery to another node for that of a target. In doubt, such as with
concurrent records of which only one is final, a command stays unfinished.
"""

from collections.abc import Iterable, Mapping, Set
from hashlib import blake2b
from typing import Final

from federation.events.aspects import COMMAND, DELIVERY
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Aspect
from federation.events.merge import Siblings
from souverix.v1 import command_pb2

UNSUCCESSFUL_STATES: Final = frozenset(
    {
        command_pb2.DELIVERY_STATE_FAILED,
        command_pb2.DELIVERY_STATE_EXPIRED,
        command_pb2.DELIVERY_STATE_REJECTED,
        command_pb2.DELIVERY_STATE_INDETERMINATE,
    }
)

FINISHED_STATES: Final = UNSUCCESSFUL_STATES | {
    command_pb2.DELIVERY_STATE_SUCCEEDED,
    command_pb2.DELIVERY_STATE_CANCELLED,
}


def collect_targets(command: Mapping[Aspect, Siblings]) -> set[str]:
    """Returns the target nodes of a command's concurrent records."""
    return {node for write in command.get(COMMAND, ()) for node in write.unchecked_body().nodes}


def has_all_targets(records: Iterable[Mapping[Aspect, Siblings]]) -> bool:
    """Returns whether a command's records in all known domains name every target, whichever concurrent ones win."""
    known_count, requests = 0, set[tuple[bytes, int]]()
    for record in records:
        commands = [(write.request_digest, write.unchecked_body()) for write in record.get(COMMAND, ())]
        known_count += min((len(command.nodes) for _, command in commands), default=0)
        requests.update((digest, command.target_count) for digest, command in commands)
    return len(requests) <= 1 and all(count <= known_count for _, count in requests)


def collect_states(delivery: Mapping[Aspect, Siblings]) -> set[int]:
    """Returns the states of a delivery's concurrent records."""
    return {write.unchecked_body().state for write in delivery.get(DELIVERY, ())}


def get_latest_update_ms(delivery: Mapping[Aspect, Siblings]) -> int:
    """Returns the latest time that a delivery's records state or were written at. There must be a record."""
    latest_ms: int = max(
        max(write.unchecked_body().update_time.seconds * 1000, hlc_to_ms(write.hlc)) for write in delivery[DELIVERY]
    )
    return latest_ms


def is_finished(states: Set[int]) -> bool:
    """Returns whether a delivery has finished, whichever of its concurrent `states` wins."""
    return bool(states) and states <= FINISHED_STATES


def hash_nodes(nodes: Iterable[str]) -> int:
    """Returns the XOR of the unsigned 64-bit hashes of node IDs."""
    total = 0
    for node in nodes:
        total ^= int.from_bytes(blake2b(node.encode(), digest_size=8).digest())
    return total
