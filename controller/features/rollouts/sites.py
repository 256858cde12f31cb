"""Reads, describes and acts on the results of a rollout's air-gapped sites, as of their last bundles."""

from collections.abc import Iterator, Mapping, Sequence

from controller.features.rollouts.counts import UNCONFIRMED, count_nodes, sum_by_wave
from controller.features.rollouts.progress import is_complete
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.fleet.revisions.decisions import (
    MAX_REASON_LENGTH,
    DecisionLogDraft,
    draft_local_resume,
    read_local_decisions,
)
from controller.fleet.revisions.holds import is_manual
from controller.fleet.revisions.sites import has_manual_link, list_connected_subtree, list_sites
from controller.fleet.rollouts.preconditions import find_site_revision
from controller.fleet.state_view import StateView, summarize_names
from federation.state.name_collisions import is_hidden_by_collision
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.internal.v1.revisions_pb2 import RolloutStop
from souverix.v1 import rollout_pb2

_MAX_NAMED_SITES = 3


def read_site_records(state: FederationState, rollout: Rollout) -> dict[str, DomainRolloutRecord]:
    """Returns the last record of each site below the rollout's domain. It is empty if the site has not led a
    rollout.
    """
    domain_rollout, records = rollout.domain_rollout, {}
    for site in list_sites(state.authority, domain_rollout.domain):
        if not is_hidden_by_collision(state, site):
            record = read_rollout_record(state, domain_rollout, site)
            record.reason = record.reason[:MAX_REASON_LENGTH]
            account_for_former_sites(state, rollout, site, record)
            # A record without a state is from the time before the domain became a site.
            records[site] = record if record.state and record.revision else DomainRolloutRecord()
    return records


def account_for_former_sites(
    state: FederationState, rollout: Rollout, domain: str, record: DomainRolloutRecord
) -> None:
    """Adjusts a copy of a descendant's record, so that it is not complete while it omits a domain that was a site.

    For example, a region reports that its connected nodes are done, and its site then switches to continuous sync. The
    lead domain no longer waits for that site, but only the region's next record counts the site's nodes.
    """
    if not (record.site_count and record.is_stable):
        return
    tree = state.authority
    subtree = list_connected_subtree(tree, domain)
    site_count = sum(has_manual_link(tree, child) for parent in subtree for child in tree.list_children(parent))
    descendant_records = (read_rollout_record(state, rollout.domain_rollout, name) for name in subtree[1:])
    if record.site_count != site_count and not all(_has_finished(rollout, other) for other in descendant_records):
        record.is_stable = False
        record.silent_domains += 1


def _has_finished(rollout: Rollout, record: DomainRolloutRecord) -> bool:
    return record.target == rollout.target and is_complete(record)


def list_pending_sites(rollout: Rollout, records: Mapping[str, DomainRolloutRecord]) -> list[str]:
    """Returns the sites that have not reported that all their nodes have the target."""
    return [site for site, record in records.items() if not _has_finished(rollout, record)]


def has_passed_in_a_site(rollout: Rollout, records: Mapping[str, DomainRolloutRecord]) -> bool:
    """Returns whether the target has changed a node of some site, and has passed that site's waves."""
    return any(
        record.target == rollout.target and record.is_stable and count_nodes(record.waves, "succeeded")
        for record in records.values()
    )


def count_updated_in_sites(state: FederationState, rollout: Rollout) -> int:
    """Returns the number of nodes that sites have reported as updated to the target."""
    records = read_site_records(state, rollout).values()
    return sum(count_nodes(record.waves, "succeeded") for record in records if record.target == rollout.target)


def describe_pending_sites(rollout: Rollout, pending: Sequence[str], records: Mapping[str, DomainRolloutRecord]) -> str:
    """Explains which sites a rollout is waiting for. A site that needs a user is named first."""
    if stalled := [site for site in pending if records[site].is_stalled and records[site].revision == rollout.revision]:
        names = summarize_names(stalled, _MAX_NAMED_SITES)
        return f"last known to be blocked in air-gapped {names}: {records[stalled[0]].reason}"
    return f"no final result yet from air-gapped {summarize_names(pending, _MAX_NAMED_SITES)}"


def describe_unconfirmed_sites(records: Mapping[str, DomainRolloutRecord]) -> str:
    """Names the sites with nodes that are not known to run their assigned revision, or returns an empty string.

    The lead domain records this as its reason, which reaches all downstream controllers, of whichever release.
    """
    sites = [site for site, record in records.items() if count_nodes(record.waves, *UNCONFIRMED)]
    return f"blocked or unapplied nodes in air-gapped {summarize_names(sites, _MAX_NAMED_SITES)}" if sites else ""


def iter_site_failures(
    state_view: StateView, rollout: Rollout, records: Mapping[str, DomainRolloutRecord]
) -> Iterator[RolloutStop]:
    """Yields the stops with which sites have applied `onFailure` to the owner's revision."""
    for site, record in records.items():
        if record.is_stalled and record.revision == rollout.revision:
            in_site = read_rollout(state_view, rollout.domain_rollout._replace(domain=site))
            if in_site is not None and in_site.id == rollout.id:
                yield from in_site.site_stops


def draft_resume_with_site(state_view: StateView, rollout: Rollout) -> DecisionLogDraft | None:
    """Drafts a resume of a site's subdomain that `onFailure` has paused, once the site as a whole is no longer stopped.

    Returns None if there is nothing to lift, or if a user has stopped the subdomain too.
    """
    domain = rollout.domain_rollout.domain
    if rollout.id is None or rollout.is_lead:
        return None
    stopped_domains = {stop.domain for stop in rollout.site_stops}
    if domain not in stopped_domains or rollout.site in stopped_domains:
        return None
    stops = read_local_decisions(state_view, rollout.id, domain).stops
    if any(stop.domain == domain and is_manual(stop) for stop in stops):
        return None
    return draft_local_resume(state_view, rollout.id, domain)


def build_site_messages(state: FederationState, rollout: Rollout) -> Iterator[rollout_pb2.RolloutSite]:
    """Yields the last known result of each site below the rollout's domain."""
    for site, record in read_site_records(state, rollout).items():
        message = rollout_pb2.RolloutSite(domain=site, state=record.state, reason=record.reason)
        if record.state:
            message.revision = "" if rollout.job else record.revision
            message.state_time.CopyFrom(record.state_time)
        if record.waves:
            message.nodes.CopyFrom(sum_by_wave([[rollout_pb2.RolloutWaveCounts()], record.waves])[0])
        if in_site := read_rollout(state, rollout.domain_rollout._replace(domain=site)):
            message.delivery = _describe_delivery(in_site, record)
            message.passed_revision = _find_passed_revision(in_site)
        yield message


def _find_passed_revision(in_site: Rollout) -> str:
    """Returns the ID of the newest revision that has passed a site's waves, or an empty string."""
    for revision in in_site.history.revisions if in_site.history else ():
        if revision.site_passed_ms is not None:
            return revision.id
    return ""


def _describe_delivery(in_site: Rollout, record: DomainRolloutRecord) -> str:
    """Describes what a site gets beyond what it has reported on, and what is withheld from it."""
    is_reported = in_site.matches_record(record)
    if in_site.history is None:
        if in_site.is_withheld:
            return "the job is withheld until it has passed all waves"
        return "" if is_reported or in_site.is_paused else "gets the job"
    revision, withheld, reason = find_site_revision(in_site.history)
    parts = []
    if revision and not is_reported:
        parts.append(f"gets revision {revision.id}")
    if withheld and not (is_reported and withheld.id == record.revision):
        parts.append(f"revision {withheld.id} is withheld, because {reason}")
    return "; ".join(parts)
