"""Builds the domain summaries that the API returns.

A summary combines the counts from `totals` with controller reachability and the time of the oldest report.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.desired.effective import PolicyAtRevision, merge_untagged_policies
from controller.fleet.state_view import set_duration, set_time
from controller.fleet.twin.component_views import get_component_version
from controller.fleet.twin.connectivity import PRESENT_MS
from controller.fleet.twin.domain import get_live_subtree, tree_sort_key
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import DRIFT_PROBLEMS, REPORTED_STATUSES
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import NodeColumns
from controller.readmodel.subset import NodeSubset
from controller.readmodel.totals import UPDATES
from federation.state.state import FederationState
from souverix.v1 import domain_pb2, drift_pb2


class DomainTree:
    """Caches each domain's subtree, excluding deleted and retired domains.

    The domains in `retired` are included anyway, for point-in-time views from before their retirement.
    """

    def __init__(self, state: FederationState, retired_domains: Sequence[str] = ()) -> None:
        self._state = state
        self._retired = retired_domains
        self._subtrees: dict[str, list[str]] = {}
        self._sort_keys: dict[str, dict[str, str]] = {}

    def invalidate(self) -> None:
        """Clears the cache. Call this when the domain tree changes."""
        self._subtrees.clear()
        self._sort_keys.clear()

    def sort_keys(self, domain: str) -> Mapping[str, str]:
        """Returns the `tree_sort_key` of each domain in a subtree, in ascending order."""
        if domain not in self._sort_keys:
            pairs = sorted((tree_sort_key(self._state, member), member) for member in self.subtree(domain))
            self._sort_keys[domain] = {member: key for key, member in pairs}
        return self._sort_keys[domain]

    def subtree(self, domain: str) -> list[str]:
        """Returns the domain and its descendants, parents first."""
        domains = self._subtrees.get(domain)
        if domains is None:
            domains = self._subtrees[domain] = get_live_subtree(self._state, domain)
            domains += (
                retired_domain
                for retired_domain in self._retired
                if self._state.authority.is_within(retired_domain, domain)
            )
        return domains


#: The oldest report time is cached if the table has at least this many rows, because a scan then takes over a
#: millisecond.
CACHE_MIN_ROWS = 50_000

#: Maximum age of the cached oldest-report time.
CACHE_TTL_MS = 1000


class OldestReports:
    """Tracks the oldest reported node state in each domain. In large fleets, results can be up to a second old."""

    def __init__(self, columns: NodeColumns | NodeSubset) -> None:
        self._columns = columns
        self._computed_at_ms = NEVER
        self._change_count = -1
        #: By domain code: the oldest report time, and whether any node is connected.
        self._oldest_report_ms: npt.NDArray[np.int64] = np.empty(0, np.int64)
        self._has_linked: npt.NDArray[np.bool_] = np.empty(0, np.bool_)

    def oldest_ms(self, domains: Sequence[str], now_ms: int, unreachable_since_ms: Mapping[str, int]) -> int | None:
        """Returns the time of the most outdated node report in `domains`, or None if no node has reported.

        A connected node counts as up to date until its controller becomes unreachable. `unreachable_since_ms` maps each
        unreachable domain to the time when contact was lost. Times are in milliseconds since the epoch.
        """
        codes = self._columns.values["domain"].existing_codes(domains)
        changes = self._columns.totals.change_count
        is_expired = abs(now_ms - self._computed_at_ms) >= CACHE_TTL_MS
        if changes != self._change_count and (is_expired or len(self._columns) < CACHE_MIN_ROWS):
            self._recompute()
            self._computed_at_ms, self._change_count = now_ms, changes
        valid_codes = [code for code in codes if code < len(self._oldest_report_ms)]
        oldest = int(self._oldest_report_ms[valid_codes].min()) if valid_codes else _NO_REPORT
        for domain, since_ms in unreachable_since_ms.items():
            code = self._columns.values["domain"].existing_code(domain)
            if code is not None and code < len(self._has_linked) and self._has_linked[code]:
                oldest = min(oldest, since_ms)
        return min(oldest, now_ms) if oldest != _NO_REPORT else None

    def _recompute(self) -> None:
        columns = self._columns
        current_until_ms, domain = columns.column("unchanged_until_ms"), columns.column("domain")
        has_reported = columns.column("present") & (current_until_ms != NEVER)
        count = len(columns.values["domain"])
        self._oldest_report_ms = np.full(count, _NO_REPORT, np.int64)
        np.minimum.at(self._oldest_report_ms, domain[has_reported], current_until_ms[has_reported])
        connected_domains = domain[has_reported & (current_until_ms == PRESENT_MS)]
        self._has_linked = np.bincount(connected_domains, minlength=count) > 0


_NO_REPORT = np.iinfo(np.int64).max


class ScopeSums:
    """Node totals for a set of domains. A node's mode is reported as unknown while its controller is unreachable.

    If `domains` is a changing part of a subtree, pass that subtree as `part_of` (see `Totals.aggregate_part`).
    """

    def __init__(
        self,
        columns: NodeColumns | NodeSubset,
        domains: Sequence[str],
        freshness: Freshness,
        part_of: Sequence[str] = (),
    ) -> None:
        to_codes, totals = columns.values["domain"].existing_codes, columns.totals
        unreachable = [
            domain
            for domain in freshness.exclude_reachable(domains)
            if freshness.unreachable_since_ms(domain) is not None
        ]
        codes = to_codes(domains)
        self.sums = totals.aggregate_part(codes, to_codes(part_of)) if part_of else totals.aggregate(codes)
        self._unreachable_sums = totals.aggregate_numeric(to_codes(unreachable)) if unreachable else None
        unacknowledged = freshness.unacknowledged_domains(domains)
        self._unacknowledged_sums = totals.aggregate_numeric(to_codes(unacknowledged)) if unacknowledged else None

    @property
    def modes(self) -> list[int]:
        """Node counts by connectivity mode."""
        counts = self.sums.counts_by("mode")
        if self._unreachable_sums is not None:
            for mode, unreachable_count in enumerate(self._unreachable_sums.counts_by("mode")):
                counts[mode] -= unreachable_count
                counts[0] += unreachable_count
        return counts

    @property
    def last_known_modes(self) -> list[int]:
        """The counts of `unknown_nodes` by last known connectivity mode."""
        if self._unreachable_sums is None:
            return []
        return [0, *self._unreachable_sums.counts_by("mode")[1:]]

    def count_last_known_good(self, status: str) -> int:
        """Returns how many nodes have a good `status` (see `REPORTED_STATUSES`) that is only last known."""
        current_count = self.sums.count_confirmed(status)
        if self._unreachable_sums is not None:
            current_count -= self._unreachable_sums.count_confirmed(status)
        if self._unacknowledged_sums is not None:
            current_count -= self._unacknowledged_sums.count_limited(status)
        return self.sums.counts_by(status)[REPORTED_STATUSES[status].good] - current_count

    @property
    def last_known_drift_states(self) -> list[int]:
        """The counts of the nodes whose drift state is only last known, by that state."""
        totals = self.sums.counts_by("drift_state")
        counts = [0] * len(totals)
        counts[drift_pb2.DRIFT_STATE_IN_SPEC] = self.count_last_known_good("drift_state")
        for state in DRIFT_PROBLEMS:
            counts[state] = totals[state] - self.sums.count_current_drift(state)
            if self._unreachable_sums is not None:
                counts[state] += self._unreachable_sums.count_current_drift(state)
        return counts

    def count_by_status(self, status: str) -> list[int]:
        """Returns the node count for each value of `status`, counting a last known good value as unknown."""
        counts, last_known_count = self.sums.counts_by(status), self.count_last_known_good(status)
        good, unknown = REPORTED_STATUSES[status]
        counts[good] -= last_known_count
        counts[unknown] += last_known_count
        return counts

    @property
    def unknown_nodes(self) -> int:
        """The number of nodes that have connected before, but whose controller is currently unreachable."""
        if self._unreachable_sums is None:
            return 0
        return self._unreachable_sums.nodes - self._unreachable_sums.counts_by("mode")[0]

    @property
    def releases(self) -> Counter[tuple[str, str, str]]:
        """Node counts by (version, config hash, policy version), excluding nodes that report none of these."""
        counts: Counter[tuple[str, str, str]] = Counter()
        for (versions, hashes, policy), count in self.sums.distributions["release"].items():
            counts[get_component_version(versions), get_component_version(hashes), policy] += count
        del counts["", "", ""]
        return counts

    def drift(self) -> drift_pb2.DriftSums:
        """Returns the aggregate drift. The caller fills in the age of the oldest report."""
        sums = self.sums
        states, severities = self.count_by_status("drift_state"), sums.counts_by("drift_severity")
        return drift_pb2.DriftSums(
            node_count=sums.nodes,
            drifting_node_count=states[drift_pb2.DRIFT_STATE_DRIFTING],
            out_of_date_node_count=states[drift_pb2.DRIFT_STATE_OUT_OF_DATE],
            unknown_node_count=states[drift_pb2.DRIFT_STATE_UNKNOWN],
            drifting_object_count=int(sums.total("drift_objects")),
            waived_objects=int(sums.total("drift_waived")),
            severity=max((s for s, count in enumerate(severities) if count), default=0),  # type: ignore[arg-type]
            score=sums.total("drift_score"),
            highest_score=max(sums.distributions["drift_score"], default=0.0),
        )


#: Maximum number of values shown in a distribution. Enough for an operator, and small enough for a reply about a
#: thousand domains.
MAX_VALUES = 32

#: By domain: the cache key and the cached summary.
SummaryCache = dict[str, tuple[tuple[object, ...], domain_pb2.DomainSummary]]


@dataclass(frozen=True, slots=True)
class DomainSummaries:
    """Builds the domain summaries for one API response."""

    columns: NodeColumns | NodeSubset
    oldest: OldestReports
    tree: DomainTree
    freshness: Freshness
    #: Shared between requests, because only a few domains change between two reads.
    cache: SummaryCache
    #: Open conflict counts and backlog message counts, by domain.
    conflicts: Mapping[str, int]
    backlogs: Mapping[str, int]
    #: For each cluster that has members: the cluster's own nodes plus its members.
    clusters: Mapping[str, NodeSubset] = field(default_factory=dict)
    #: The domains that each cluster covers, including domains that contribute no nodes.
    cluster_domains: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def for_domain(self, domain: str) -> domain_pb2.DomainSummary:
        """Returns a domain's summary, without the oldest report time. The result is cached until a count changes."""
        subtree = self.tree.subtree(domain)
        conflicts, backlog = _sum_in(self.conflicts, subtree), _sum_in(self.backlogs, subtree)
        change_count = self.columns.totals.change_count_in(self.columns.values["domain"].existing_codes(subtree))
        unreachable_domains = tuple(self.freshness.unreachable_domains(subtree))
        unacknowledged = self.freshness.unacknowledged_domains(subtree)
        # The summary depends only on these values.
        cache_key = (change_count, subtree, unreachable_domains, unacknowledged, conflicts, backlog)
        cached_key, summary = self.cache.get(domain, (None, None))
        if summary is None or cached_key != cache_key:
            summary = _build_summary(self._scope(subtree))
            summary.node_count = self._scope([domain]).sums.nodes
            summary.subtree_domain_count = len(subtree) - 1
            summary.unreachable_domain_count = len(unreachable_domains)
            summary.open_conflict_count, summary.backlog_message_count = conflicts, backlog
            self.cache[domain] = (cache_key, summary)
        return summary

    def for_descendants(self, ancestor: str, domains: Sequence[str]) -> domain_pb2.DomainSummary:
        """Returns the summary of some of `ancestor`'s descendants, as if they were the subtree of an empty domain."""
        scope = ScopeSums(self.columns, domains, self.freshness, self.tree.subtree(ancestor))
        summary = _build_summary(scope)
        summary.subtree_domain_count = len(domains)
        summary.unreachable_domain_count = len(self.freshness.unreachable_domains(domains))
        summary.open_conflict_count = _sum_in(self.conflicts, domains)
        summary.backlog_message_count = _sum_in(self.backlogs, domains)
        self._fill_age(summary, self.oldest, domains)
        return summary

    def for_cluster(self, domain: str) -> domain_pb2.DomainSummary | None:
        """Returns a cluster's summary including its members, or None if it has no members."""
        nodes = self.clusters.get(domain)
        if nodes is None:
            return None
        summary, domain_summary = (
            _build_summary(ScopeSums(nodes, nodes.domains(), self.freshness)),
            self.for_domain(domain),
        )
        summary.node_count, summary.open_conflict_count = (
            domain_summary.node_count,
            domain_summary.open_conflict_count,
        )
        summary.subtree_domain_count = domain_summary.subtree_domain_count
        return summary

    def drifting_fractions(self, domains: Iterable[str]) -> dict[str, float]:
        """Returns the fraction of drifting nodes in each domain's subtree, omitting subtrees without drift."""
        totals, interner = self.columns.totals, self.columns.values["domain"]
        counts = totals.count_by_domain("drift_state", drift_pb2.DRIFT_STATE_DRIFTING)
        drifting = {interner.values[code]: int(counts[code]) for code in np.flatnonzero(counts).tolist()}
        return {
            domain: _sum_in(drifting, subtree) / totals.aggregate_numeric(interner.existing_codes(subtree)).nodes
            for domain in domains
            if not drifting.keys().isdisjoint(subtree := self.tree.subtree(domain))
        }

    def is_filtered_out(self, domain: str) -> bool:
        """Returns whether a node filter is active and matches no node in the domain."""
        is_filtered = isinstance(self.columns, NodeSubset)
        return is_filtered and not (self.for_domain(domain).subtree_node_count or self.clusters.get(domain))

    def fill(self, resource: domain_pb2.Domain) -> None:
        """Fills in the summaries of a domain."""
        resource.summary.CopyFrom(self.for_domain(resource.id))
        self._fill_age(resource.summary, self.oldest, self.tree.subtree(resource.id))
        if resource.HasField("air_gap") and resource.air_gap.remote_domain == resource.air_gap.domain:
            # The nodes behind a further link that was closed were not known to be healthy at the last sync.
            synced = self.freshness.select_connected_to(resource.air_gap.domain, self.tree.subtree(resource.id))
            resource.air_gap.healthy_node_count = self._scope(synced).sums.count_confirmed("health")
        if (summary := self.for_cluster(resource.id)) is not None:
            nodes = self.clusters[resource.id]
            self._fill_age(summary, OldestReports(nodes), nodes.domains())
            resource.cluster_summary.CopyFrom(summary)
            if (as_of := self.freshness.find_oldest_as_of_time(self.cluster_domains[resource.id])) is not None:
                resource.cluster_as_of_time.CopyFrom(as_of)

    def _fill_age(self, summary: domain_pb2.DomainSummary, oldest: OldestReports, domains: Sequence[str]) -> None:
        now_ms = self.freshness.now_ms
        oldest_ms = oldest.oldest_ms(domains, now_ms, self.freshness.unreachable_domains(domains))
        if oldest_ms is not None:
            set_time(summary.oldest_report_time, oldest_ms)
            set_duration(summary.drift.stale_by, now_ms - oldest_ms)

    def _scope(self, domains: Sequence[str]) -> ScopeSums:
        return ScopeSums(self.columns, domains, self.freshness)


def _sum_in(counts: Mapping[str, int], domains: Sequence[str]) -> int:
    return sum(counts[domain] for domain in counts.keys() & domains)


def cluster_state(scope: ScopeSums, policies: Sequence[PolicyAtRevision]) -> drift_pb2.ClusterState:
    """Returns the release that a domain's policies require of all nodes, and the most commonly reported release."""
    cluster = drift_pb2.ClusterState()
    desired = merge_untagged_policies(policies).desired
    policy_versions = [policy_at.spec.version for policy_at in policies if not policy_at.spec.tags]
    release = drift_pb2.ReleaseState(policy_version=policy_versions[-1] if policy_versions else "")
    if len(desired.components) == 1:
        (spec,) = desired.components.values()
        release.version = spec.target_version
        if spec.HasField("configuration"):
            release.config_hash = compute_configuration_hash(spec.configuration)
    if release.ListFields():
        cluster.desired.CopyFrom(release)
    releases = scope.releases
    if releases:
        # Break ties by sort order, so that all controllers choose the same release.
        version, config, policy = max(releases, key=lambda candidate: (releases[candidate], candidate))
        actual = drift_pb2.ReleaseState(version=version, config_hash=config, policy_version=policy)
        cluster.actual.CopyFrom(actual)
    return cluster


def _build_summary(scope: ScopeSums) -> domain_pb2.DomainSummary:
    sums = scope.sums
    summary = domain_pb2.DomainSummary(
        subtree_node_count=sums.nodes,
        drift=scope.drift(),
        compliance=_sum_compliance(scope),
        last_known_healthy_node_count=scope.count_last_known_good("health"),
        pending_update_count=int(sum(map(sums.total, UPDATES))),
        unknown_node_count=scope.unknown_nodes,
        unconfirmed_node_count=int(sums.total("unconfirmed")),
        conflicted_node_count=int(sums.total("conflicted")),
    )
    for counts, name, numbers in (
        (summary.modes, "mode", scope.modes),
        (summary.last_known_modes, "mode", scope.last_known_modes),
        (summary.phases, "phase", sums.counts_by("phase")),
        (summary.healths, "health", scope.count_by_status("health")),
        (summary.drift_states, "state", scope.count_by_status("drift_state")),
        (summary.last_known_drift_states, "state", scope.last_known_drift_states),
        (summary.drift_severities, "severity", sums.counts_by("drift_severity")),
    ):
        for value, count in enumerate(numbers):
            if count:
                counts.add(node_count=count, **{name: value})
    versions: Counter[str] = Counter()
    for (reported_versions, _, _), count in sums.distributions["release"].items():
        versions[get_component_version(reported_versions)] += count
    targets: Counter[str] = Counter()
    for declared_versions, count in sums.distributions["target_versions"].items():
        targets[get_component_version(declared_versions)] += count
    kinds: Counter[str] = Counter()
    for names, count in sums.distributions["drift_kinds"].items():
        kinds.update(dict.fromkeys(names, count))
    for distribution, values in (
        (summary.drift_kinds, kinds),
        (summary.lifecycle_states, sums.distributions["lifecycle_state"]),
        (summary.versions, versions),
        (summary.target_versions, targets),
        (summary.policies, sums.distributions["governing_policy"]),
    ):
        fill_distribution(distribution, values)
    return summary


def _sum_compliance(scope: ScopeSums) -> drift_pb2.ComplianceSums:
    sums = scope.sums
    states, rules = scope.count_by_status("compliance"), sums.total("rules")
    return drift_pb2.ComplianceSums(
        compliant_node_count=states[drift_pb2.COMPLIANCE_STATE_COMPLIANT],
        violating_node_count=states[drift_pb2.COMPLIANCE_STATE_VIOLATING],
        unknown_node_count=states[drift_pb2.COMPLIANCE_STATE_UNKNOWN],
        no_rules_node_count=states[drift_pb2.COMPLIANCE_STATE_NO_RULES],
        score=(rules - sums.total("violations")) / rules if rules else None,
    )


def fill_distribution(distribution: domain_pb2.Distribution, counts: Mapping[Any, int]) -> None:
    """Fills in the most frequent values. Empty values are not counted."""
    non_empty = {str(value): count for value, count in counts.items() if value and count > 0}
    most_frequent = nsmallest(MAX_VALUES, non_empty.items(), key=lambda item: (-item[1], item[0]))
    for value, count in most_frequent:
        distribution.values.add(value=value, node_count=count)
    distribution.other_node_count = sum(non_empty.values()) - sum(count for _, count in most_frequent)
    distribution.value_count = len(non_empty)
