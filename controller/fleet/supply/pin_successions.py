"""The successions of pins that the nodes of a domain are sent. Controllers only carry them."""

from __future__ import annotations

from functools import lru_cache

from controller.fleet.facts import Facts
from controller.fleet.supply.trust import MERGE_CACHE_SIZE, policy_events_along
from souverix.internal.v1 import event_pb2
from souverix.trust.documents import message_digest
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES
from souverix.trust.evidence.pins import MAX_SUCCESSIONS
from souverix.v1.node_verification_pb2 import PinSuccessions


def successions_along(facts: Facts, domain: str) -> tuple[PinSuccessions, bytes]:
    """Returns the successions along a domain's path, and their digest. They are cached: do not change them."""
    return _successions(policy_events_along(facts, domain))


@lru_cache(MERGE_CACHE_SIZE)
def _successions(events: tuple[bytes, ...]) -> tuple[PinSuccessions, bytes]:
    """If there are too many, those of the domains above are kept: a domain cannot crowd them out."""
    policies = (event_pb2.Event.FromString(event).supply_policy for event in events)
    documents = dict.fromkeys(each for policy in policies for each in policy.pin_successions)
    fitting = [each for each in documents if len(each) <= MAX_ENVELOPE_BYTES]
    successions = PinSuccessions(documents=fitting[:MAX_SUCCESSIONS])
    return successions, message_digest(successions)
