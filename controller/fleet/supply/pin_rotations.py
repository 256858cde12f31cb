"""Collects the pin rotations to send to a domain's nodes. Controllers only forward these documents."""

from functools import lru_cache

from controller.fleet.state_view import StateView
from controller.fleet.supply.trust import MERGE_CACHE_SIZE, get_policy_events_on_path
from souverix.internal.v1 import event_pb2
from souverix.trust.documents import message_digest
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES
from souverix.trust.evidence.pins import MAX_ROTATIONS
from souverix.v1.node_verification_pb2 import PinRotations


def collect_pin_rotations(state_view: StateView, domain: str) -> tuple[PinRotations, bytes]:
    """Returns the pin rotations of a domain and its ancestors, and their digest. Do not modify the cached result."""
    return _merge_rotations(get_policy_events_on_path(state_view, domain))


@lru_cache(MERGE_CACHE_SIZE)
def _merge_rotations(events: tuple[bytes, ...]) -> tuple[PinRotations, bytes]:
    """Merges the pin rotations in supply policy events, given from the root down.

    If there are too many, the ancestors' rotations are kept, so that a subdomain cannot crowd them out.
    """
    policies = (event_pb2.Event.FromString(event).supply_policy for event in events)
    documents = dict.fromkeys(document for policy in policies for document in policy.pin_rotations)
    valid_documents = [document for document in documents if len(document) <= MAX_ENVELOPE_BYTES]
    rotations = PinRotations(documents=valid_documents[:MAX_ROTATIONS])
    return rotations, message_digest(rotations)
