"""Decides which payloads an export contains: those that the recipient's nodes need, and those that somebody names."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import numpy as np

from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.effective import effective_state_of_all, policies_along
from controller.replica.owners import Owned
from controller.replica.replica import Replica
from federation.errors import NotFound
from souverix.payloads.transfers import Payloads
from souverix.v1 import payload_pb2

#: Leaves out all payloads that are not named.
ALL = "all"


@dataclass(slots=True)
class PayloadChoice:
    """The payloads of an export, and those that its recipient needs but this controller lacks."""

    included: list[payload_pb2.Payload] = field(default_factory=list)
    lacking: list[payload_pb2.Payload] = field(default_factory=list)
    #: The owners in the recipient's subtree, also of payloads that it has already.
    owners: list[Owned] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        """Size of all included payloads."""
        return sum(payload.size_bytes for payload in self.included)


async def choose(
    payloads: Payloads, needed: Collection[str], named: Collection[str], left_out: Collection[str]
) -> PayloadChoice:
    """Returns what to export, by digests. Raises `NotFound` if a named payload is not here, and `OSError`."""
    choice = PayloadChoice()
    for digest in sorted({*named, *needed} - set(left_out)):
        payload = await payloads.stat(digest)
        if payload.state == payload_pb2.PAYLOAD_STATE_PRESENT and payload.size_bytes:
            choice.included.append(payload)
        elif digest in named:
            raise NotFound(f"payload {digest} is not at this controller: upload it", digest=digest)
        else:
            choice.lacking.append(payload)
    return choice


async def needed_in(replica: Replica, root_domain: str) -> set[str]:
    """Returns the digests of the versions that are desired in a domain and below.

    These are the versions of the nodes known here, and those that policies require of all nodes: a zone without a link
    may have nodes that are not known here yet.
    """
    await replica.nodes.caught_up()
    state, columns = replica.state, replica.nodes.columns
    domains = state.authority.subtree_of(root_domain)
    wanted = {
        (domain, effective_state_of_all(policies_along(state, domain)).desired.target_version, "")
        for domain in domains
    }
    rows = np.flatnonzero(columns.in_domains(set(domains)))
    names = ("domain", "effective_version", "main_component")
    codes = {*zip(*(columns.column(name, rows).tolist() for name in names), strict=True)}
    values = [columns.values[name].values for name in names]
    wanted |= {
        tuple(dictionary[code] for dictionary, code in zip(values, each, strict=True))
        for each in codes
    }
    supply_policy = AdmissionPolicy(state, 0)
    # A node whose component is not known here may turn out to run any that has this version.
    artifacts = [
        supply_policy.artifact(domain, version, each)
        for domain, version, component in wanted
        if version
        for each in ([component] if component else supply_policy.components_with(domain, version))
    ]
    return {artifact.digest for _, artifact, _ in filter(None, artifacts) if artifact.digest}
