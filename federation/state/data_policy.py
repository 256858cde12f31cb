"""Data that a domain keeps (`DomainSpec.restricted_data`): controllers outside the domain do not get it.

Blobs and payloads are fetched by their hash, so they are refused one by one. Observations are events, and streams of
events are signed as a whole, so the telemetry lane of the domain stays as a whole.

Each controller holds to the policies that it knows. The description of a domain is in its control lane, which arrives
before its observations.
"""

from __future__ import annotations

from typing import Final

from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key
from federation.state.state import State
from souverix.v1 import data_policy_pb2

BLOBS: Final = data_policy_pb2.DATA_KIND_BLOBS
OBSERVATIONS: Final = data_policy_pb2.DATA_KIND_OBSERVATIONS
PAYLOADS: Final = data_policy_pb2.DATA_KIND_PAYLOADS


def restricting_domain(
    state: State, kind: data_policy_pb2.DataKind, domain: str, reader: str
) -> str:
    """Returns the domain that keeps data of `domain` from the domain `reader`, or an empty string.

    This is `domain` itself or one above it. Of several, it is the highest. Who keeps observations keeps their blobs.
    """
    table = state.authority
    for at in table.path_of(domain) or (domain,):
        if table.is_within(reader, at):
            continue
        spec = state.winner(Key(at, f"domains/{at}", DOMAIN_SPEC))
        kept = spec.body().restricted_data if spec is not None else ()
        if kind in kept or (kind == BLOBS and OBSERVATIONS in kept):
            return at
    return ""
