"""Data residency: a domain can prevent data from leaving its subtree (`DomainSpec.restricted_data`).

Blobs and payloads are fetched by hash, so each request is checked individually. Observations are events in hash-chained
streams that cannot be filtered, so restricting them withholds the domain's entire telemetry lane.

Each controller enforces the policies that it has received. A domain's spec is in the control lane, which replicates
ahead of the domain's observations.
"""

from typing import Final

from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import data_policy_pb2

BLOBS: Final = data_policy_pb2.DATA_KIND_BLOBS
OBSERVATIONS: Final = data_policy_pb2.DATA_KIND_OBSERVATIONS
PAYLOADS: Final = data_policy_pb2.DATA_KIND_PAYLOADS


def restricting_domain(state: FederationState, kind: data_policy_pb2.DataKind, domain: str, reader_domain: str) -> str:
    """Returns the domain whose data policy prevents `reader_domain` from reading data from `domain`, or "".

    If several policies apply, the domain closest to the root is returned. Restricting observations also restricts
    blobs.
    """
    authority_table = state.authority
    if authority_table.is_within(reader_domain, domain):
        return ""
    for ancestor in authority_table.get_path(domain) or (domain,):
        if authority_table.is_within(reader_domain, ancestor):
            continue
        spec = state.winner(Key(ancestor, f"domains/{ancestor}", DOMAIN_SPEC))
        restricted_kinds = spec.body().restricted_data if spec is not None else ()
        if kind in restricted_kinds or (kind == BLOBS and OBSERVATIONS in restricted_kinds):
            return ancestor
    return ""
