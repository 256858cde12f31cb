"""Records the SBOM history of each node as one fact, newest version first."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from controller.features.sboms.store import Document
from controller.fleet.facts import Facts, exists, home_of, timestamp
from controller.replica.reconciler import Outcome, Reconciler
from controller.replica.replica import Replica
from federation.events.aspects import ACTUAL_STATE, NODE_SBOM
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2

#: Versions kept of one node: enough for a patch every two weeks for a year. Each needs about 150 bytes.
MAX_VERSIONS: Final = 32

#: Nodes that may wait to be written.
MAX_PENDING: Final = 100_000


class _Observed(NamedTuple):
    digest: str
    observed_ms: int
    document: Document


class Lineage(Reconciler[str]):
    """The SBOM histories of the nodes ("nodes/{id}") that this controller decides about. `requeue_all` must cause a
    call of `observe` for each node.
    """

    def __init__(self, replica: Replica, requeue_all: Callable[[], None]) -> None:
        super().__init__(replica)
        self._requeue_all = requeue_all
        self._pending: dict[str, _Observed] = {}

    def begin(self) -> None:
        """Requeues all nodes, to write histories that no master has written."""
        self._pending.clear()
        self._requeue_all()

    def observe(self, subject: str, digest: str, observed_ms: int, document: Document) -> None:
        """Takes the current document of a node. It is written if the recorded one differs."""
        if self.replica.is_master and len(self._pending) < MAX_PENDING:
            self._pending[subject] = _Observed(digest, observed_ms, document)
            self.queue.add(subject)

    async def reconcile(self, key: str) -> Outcome:
        """See `Reconciler.reconcile`."""
        observed = self._pending.get(key)
        if observed is not None and self._due_in(self.state, key, observed) is not None:
            return partial(self._write, subject=key, observed=observed)
        self._pending.pop(key, None)
        return None

    def _due_in(self, facts: Facts, subject: str, observed: _Observed) -> str | None:
        """Returns the node's domain if this controller must write the document into its history there, else None."""
        home = home_of(facts, subject)
        if home is None or not self.decides(home.domain) or not exists(facts, home.domain, subject):
            return None
        node_sbom = NODE_SBOM.read(facts, home.domain, subject)
        is_latest = (
            node_sbom is not None
            and node_sbom.versions
            and node_sbom.versions[0].digest == observed.digest
        )
        return None if is_latest else home.domain

    def _write(self, proposal: Proposal, subject: str, observed: _Observed) -> None:
        domain = self._due_in(proposal, subject, observed)
        if domain is None:
            return
        node_sbom = NODE_SBOM.read(proposal, domain, subject) or facts_pb2.NodeSbom()
        actual = ACTUAL_STATE.read(proposal, domain, subject)
        document = observed.document
        version = artifact_pb2.SbomVersion(
            digest=observed.digest,
            state=artifact_pb2.SBOM_STATE_INVALID
            if document.reason
            else artifact_pb2.SBOM_STATE_VALID,
            reason=document.reason,
            component_count=document.component_count,
            unidentified_count=document.unidentified_count,
            software_version=actual.reported_version if actual is not None else "",
            record_time=timestamp(proposal.wall_ms),
        )
        if observed.observed_ms:
            version.observe_time.CopyFrom(timestamp(observed.observed_ms))
        lineage = facts_pb2.NodeSbom(versions=[version, *node_sbom.versions[: MAX_VERSIONS - 1]])
        proposal.write(domain, subject, NODE_SBOM, lineage, principal=self.principal)
