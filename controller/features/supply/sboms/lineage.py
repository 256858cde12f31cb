"""Records each node's lineage: the history of its host and release SBOMs, newest first, in one replicated record."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, filterfalse
from typing import Final, NamedTuple

from controller.features.supply.sboms.store import IndexedSbom
from controller.fleet.state_view import StateView, exists, find_node_placement, timestamp
from controller.fleet.twin.component_views import reported_version
from controller.readmodel.row_groups import Rows, split_rows
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.aspects import ACTUAL_STATE, NODE_SBOM, NODE_SPEC
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2

#: The number of history entries kept for the host, and for all of a node's (at most 16) components combined. This
#: covers a year of patching every two weeks. An entry takes about 150 bytes.
MAX_VERSIONS: Final = 32

#: Maximum number of nodes waiting for a history update.
MAX_PENDING: Final = 100_000


class SbomObservation(NamedTuple):
    """One of a node's current SBOMs."""

    digest: str
    document: IndexedSbom
    #: When the node generated the SBOM, or 0 if unknown.
    observed_ms: int = 0
    #: The release's component, artifact and version. Empty for a host SBOM.
    component: str = ""
    artifact: str = ""
    version: str = ""


def sbom_history(lineage: records_pb2.NodeSbom, component: str) -> list[artifact_pb2.SbomVersion]:
    """Returns a component's SBOM history, newest first. An empty `component` selects the host."""
    versions = lineage.releases if component else lineage.versions
    return [version for version in versions if version.component == component]


class LineageRecorder(Reconciler[str]):
    """Writes the SBOM history of the nodes for which this controller is the master-of-record.

    Keys are node subjects ("nodes/{id}"). `requeue` must cause `observe` to be called for all nodes in its domains.
    """

    def __init__(self, replica: Replica, requeue: Callable[[set[str]], None]) -> None:
        super().__init__(replica)
        self._requeue = requeue
        self._pending: dict[str, Sequence[SbomObservation]] = {}

    def enqueue_initial(self) -> None:
        """Requeues this controller's nodes, to record changes that the previous leader missed."""
        self._pending.clear()
        self._requeue(set(filter(self.has_authority, self.state.authority.records)))

    async def observe(self, domain: str, rows: Rows, observed: Sequence[SbomObservation]) -> None:
        """Queues the SBOMs that some nodes of a domain share, for the nodes whose latest history entries differ.

        Of the nodes that have the same latest entries, only one is read to find out.
        """
        if not (observed and self.replica.is_leader and self.has_authority(domain)):
            return
        nodes = self.replica.nodes
        groups = split_rows(rows, nodes.columns.column("lineage_hash", rows))
        outdated_groups = [group for group in groups if not self._is_recorded(group, observed)]
        async for row in iter_in_slices(chain.from_iterable(outdated_groups)):
            subject = f"nodes/{nodes.columns.ids.get_id(row)}"
            if len(self._pending) >= MAX_PENDING:
                return
            host_ms = nodes.columns.column("inventory_ms").item(row)
            self._pending[subject] = [
                sbom if sbom.component else sbom._replace(observed_ms=host_ms) for sbom in observed
            ]
            self.queue.add(subject)

    def _is_recorded(self, rows: Rows, observed: Sequence[SbomObservation]) -> bool:
        """Returns whether nodes with the same `lineage_hash` are known to need no new history entry."""
        nodes = self.replica.nodes
        # An earlier observation that is still pending must be replaced, even if the node has reverted since.
        if self._pending and not self._pending.keys().isdisjoint(nodes.columns.subjects(rows)):
            return False
        subjects = (f"nodes/{nodes.columns.ids.get_id(row)}" for row in rows)
        sample = next(filterfalse(nodes.is_dirty, subjects), None)
        return sample is not None and not self._find_unrecorded(StateScan(self.state), sample, observed)[1]

    async def reconcile(self, key: str) -> ReconcileResult:
        """Adds a node's newly observed SBOMs to its SBOM history."""
        observations = self._pending.get(key, ())
        if observations and self._find_unrecorded(self.state, key, observations)[1]:
            return partial(self._write, subject=key, observed=observations)
        self._pending.pop(key, None)
        return None

    def _find_unrecorded(
        self, state_view: StateView, subject: str, observed: Sequence[SbomObservation]
    ) -> tuple[str, list[SbomObservation]]:
        """Returns the node's domain, and the SBOMs that this controller still has to add to the node's history."""
        placement = find_node_placement(state_view, subject)
        if (
            placement is None
            or not self.has_authority(placement.domain)
            or not exists(state_view, placement.domain, subject)
        ):
            return "", []
        lineage = NODE_SBOM.read(state_view, placement.domain, subject) or records_pb2.NodeSbom()
        return placement.domain, [sbom for sbom in observed if not _matches_latest_entry(lineage, sbom)]

    def _write(self, proposal: Proposal, subject: str, observed: Sequence[SbomObservation]) -> None:
        domain, new_observations = self._find_unrecorded(proposal, subject, observed)
        if not new_observations:
            return
        previous_lineage = NODE_SBOM.read(proposal, domain, subject) or records_pb2.NodeSbom()
        actual = ACTUAL_STATE.read(proposal, domain, subject)
        spec = NODE_SPEC.read(proposal, domain, subject) or NODE_SPEC.message()
        node_version = reported_version(spec.component_type, actual) if actual is not None else ""
        new_entries = [_build_history_entry(sbom, node_version, proposal.wall_ms) for sbom in new_observations]
        lineage = records_pb2.NodeSbom(
            versions=[*(entry for entry in new_entries if not entry.component), *previous_lineage.versions][
                :MAX_VERSIONS
            ],
            releases=_trim_history(
                [*(entry for entry in new_entries if entry.component), *previous_lineage.releases],
                (sbom.component for sbom in observed),
            ),
        )
        proposal.write(domain, subject, NODE_SBOM, lineage, principal=self.principal)


def _matches_latest_entry(lineage: records_pb2.NodeSbom, observed: SbomObservation) -> bool:
    newest_entries = sbom_history(lineage, observed.component)[:1]
    return [(entry.digest, entry.artifact) for entry in newest_entries] == [(observed.digest, observed.artifact)]


def _build_history_entry(observed: SbomObservation, node_version: str, now_ms: int) -> artifact_pb2.SbomVersion:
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


def _trim_history(
    versions: Sequence[artifact_pb2.SbomVersion], running_components: Iterable[str]
) -> list[artifact_pb2.SbomVersion]:
    """Drops the oldest entries beyond `MAX_VERSIONS`, but keeps the newest entry of every running component."""
    components = [version.component for version in versions]
    newest_indexes = {components.index(component) for component in running_components if component}
    by_priority = sorted(range(len(versions)), key=lambda index: index not in newest_indexes)
    return [versions[index] for index in sorted(by_priority[:MAX_VERSIONS])]
