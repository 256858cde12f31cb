"""Records the SBOM history of each node as one fact: of its host, and of its releases, each the newest first."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from controller.features.supply.sboms.store import Document
from controller.fleet.facts import Facts, exists, find_node_home, timestamp
from controller.fleet.twin.component_views import (
    reported_version,
)
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import ACTUAL_STATE, NODE_SBOM, NODE_SPEC
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2

#: Versions kept of a host, and of all releases of a node: enough for a patch every two weeks for a year. Each needs
#: about 150 bytes. A node has at most 16 components.
MAX_VERSIONS: Final = 32

#: Nodes that may wait to be written.
MAX_PENDING: Final = 100_000


class Observed(NamedTuple):
    """A document that a node has now."""

    digest: str
    document: Document
    #: When the host observed it. 0: not known.
    observed_ms: int = 0
    #: The component, and artifact and version of its release. Empty for the host.
    component: str = ""
    artifact: str = ""
    version: str = ""


def history_of(lineage: facts_pb2.NodeSbom, component: str) -> list[artifact_pb2.SbomVersion]:
    """Returns the SBOMs of a component, or without one those of the host. The newest comes first."""
    versions = lineage.releases if component else lineage.versions
    return [version for version in versions if version.component == component]


class Lineage(Reconciler[str]):
    """The SBOM histories of the nodes ("nodes/{id}") that this controller decides about. `requeue_all` must cause a
    call of `observe` for each node.
    """

    def __init__(self, replica: Replica, requeue_all: Callable[[], None]) -> None:
        super().__init__(replica)
        self._requeue_all = requeue_all
        self._pending: dict[str, Sequence[Observed]] = {}

    def begin(self) -> None:
        """Requeues all nodes, to write histories that no leader has written."""
        self._pending.clear()
        self._requeue_all()

    def observe(self, subject: str, observed: Sequence[Observed]) -> None:
        """Takes the current documents of a node. Those that differ from the recorded ones are written."""
        if observed and self.replica.is_leader and len(self._pending) < MAX_PENDING:
            self._pending[subject] = observed
            self.queue.add(subject)

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        observed = self._pending.get(key, ())
        if observed and self._due(self.state, key, observed)[1]:
            return partial(self._write, subject=key, observed=observed)
        self._pending.pop(key, None)
        return None

    def _due(
        self, facts: Facts, subject: str, observed: Sequence[Observed]
    ) -> tuple[str, list[Observed]]:
        """Returns the node's domain, and the documents that this controller must write into its history there."""
        home = find_node_home(facts, subject)
        if home is None or not self.decides(home.domain) or not exists(facts, home.domain, subject):
            return "", []
        lineage = NODE_SBOM.read(facts, home.domain, subject) or facts_pb2.NodeSbom()
        return home.domain, [each for each in observed if not _is_newest(lineage, each)]

    def _write(self, proposal: Proposal, subject: str, observed: Sequence[Observed]) -> None:
        domain, due = self._due(proposal, subject, observed)
        if not due:
            return
        earlier = NODE_SBOM.read(proposal, domain, subject) or facts_pb2.NodeSbom()
        actual = ACTUAL_STATE.read(proposal, domain, subject)
        spec = NODE_SPEC.read(proposal, domain, subject) or NODE_SPEC.message()
        node_version = reported_version(spec.component_type, actual) if actual is not None else ""
        new = [_version_of(each, node_version, proposal.wall_ms) for each in due]
        lineage = facts_pb2.NodeSbom(
            versions=[*(v for v in new if not v.component), *earlier.versions][:MAX_VERSIONS],
            releases=_kept(
                [*(v for v in new if v.component), *earlier.releases],
                (each.component for each in observed),
            ),
        )
        proposal.write(domain, subject, NODE_SBOM, lineage, principal=self.principal)


def _is_newest(lineage: facts_pb2.NodeSbom, observed: Observed) -> bool:
    newest = history_of(lineage, observed.component)[:1]
    return [(v.digest, v.artifact) for v in newest] == [(observed.digest, observed.artifact)]


def _version_of(observed: Observed, node_version: str, now_ms: int) -> artifact_pb2.SbomVersion:
    document = observed.document
    return artifact_pb2.SbomVersion(
        digest=observed.digest,
        state=artifact_pb2.SBOM_STATE_INVALID if document.reason else artifact_pb2.SBOM_STATE_VALID,
        reason=document.reason,
        component_count=document.component_count,
        unidentified_count=document.unidentified_count,
        software_version=observed.version or node_version,
        observe_time=timestamp(observed.observed_ms) if observed.observed_ms else None,
        record_time=timestamp(now_ms),
        component=observed.component,
        artifact=observed.artifact,
    )


def _kept(
    versions: Sequence[artifact_pb2.SbomVersion], running: Iterable[str]
) -> list[artifact_pb2.SbomVersion]:
    """Leaves out the oldest versions beyond the limit, but never the newest of a component that runs."""
    components = [version.component for version in versions]
    newest = {components.index(component) for component in running if component}
    by_priority = sorted(range(len(versions)), key=lambda index: index not in newest)
    return [versions[index] for index in sorted(by_priority[:MAX_VERSIONS])]
