"""Builds a rollout's status from its policy or job and the rollout records.

A *share* is a descendant domain's part of a rollout. It has its own resource name, such as
"domains/zone/policies/global.sip", so users can read it with a role in that domain alone. A share does not reveal the
filters, counts or status messages of other domains.
"""

from itertools import islice
from typing import Final

from controller.features.rollouts.counts import UNCONFIRMED, count_nodes
from controller.features.rollouts.next_record import MAX_EXAMPLES, mark_unreachable
from controller.features.rollouts.plan import describe_observe_only
from controller.features.rollouts.progress import is_complete
from controller.features.rollouts.rollout import Rollout, describe_local_stops, read_rollout, read_rollout_record
from controller.features.rollouts.states import AWAITING_USER, UPDATING, RolloutConditions, derive_state
from controller.features.rollouts.verdict import describe_exceeded_failure_limit
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.revisions.brakes import iter_engaged_brakes
from controller.fleet.revisions.revision import Revision
from controller.fleet.revisions.sites import list_sites
from controller.fleet.rollouts.domain_rollouts import RECORD_COLLECTIONS, DomainRollout
from controller.fleet.rollouts.exceptions import MAX_LISTED, list_exceptions
from controller.fleet.rollouts.local_control import iter_local_stops
from controller.fleet.rollouts.preconditions import why_release_changed
from controller.fleet.rollouts.strategy import disruption_budget
from controller.fleet.state_view import StateView, get_authority_table, summarize_names, timestamp
from controller.rpc.inheritance import remove_filters
from federation.errors import InvalidField
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.typed_values import is_valid_id
from souverix.v1 import rollout_pb2

_NOT_PROCESSED: Final = "the master-of-record has not processed the latest change yet"
_NOT_COMPARED: Final = "the revision is assigned to all nodes, whose reports have yet to confirm it"


def parse_domain_rollout_name(name: str) -> DomainRollout:
    """Parses the resource name of a rollout, or of one domain's part of a rollout. Raises `InvalidField`."""
    match name.split("/"):
        case ["domains", domain, collection, last] if collection in RECORD_COLLECTIONS:
            owner, source_id = last.split(".", 1) if "." in last else (domain, last)
            if all(map(is_valid_id, (domain, owner, source_id))):
                return DomainRollout(domain, owner, f"{collection}/{source_id}")
    raise InvalidField("name", 'must be "domains/{domain}/policies/{id}" or "domains/{domain}/jobs/{id}"')


def build_rollout_message(state_view: StateView, name: str) -> rollout_pb2.Rollout | None:
    """Returns the status of the rollout with the given resource name, or None if not found. Raises `InvalidField`."""
    return build_rollout_status(state_view, parse_domain_rollout_name(name))


def build_rollout_status(
    state_view: StateView, domain_rollout: DomainRollout, *, is_unreachable: bool = False
) -> rollout_pb2.Rollout | None:
    """Returns a rollout's status as seen from `domain_rollout.domain`, or None if the rollout does not exist or is not
    declared on that domain's path.

    Set `is_unreachable` if the domain is disconnected.
    """
    tree = get_authority_table(state_view)
    is_known = domain_rollout.domain in tree.records and tree.is_within(domain_rollout.domain, domain_rollout.owner)
    if not is_known or (rollout := read_rollout(state_view, domain_rollout)) is None:
        return None
    if domain_rollout.is_owner:
        status = _add_brakes(state_view, rollout, _build_owner_status(state_view, rollout))
        return _require_evidence(state_view, rollout, status)
    record = read_rollout_record(state_view, domain_rollout, domain_rollout.domain)
    if is_unreachable:
        mark_unreachable(record, rollout)
    share = _build_share_status(state_view, rollout, record)
    if (stops := rollout.local_stops) and share.state != rollout_pb2.ROLLOUT_STATE_EXPIRED:
        # A local stop takes effect at once, whatever the records say, and also while an edit awaits approval.
        share.state = rollout_pb2.ROLLOUT_STATE_ABORTED if rollout.is_aborted else rollout_pb2.ROLLOUT_STATE_PAUSED
        share.reason, share.complete = describe_local_stops(rollout), False
        share.state_time.CopyFrom(stops[0].time)
    return _require_evidence(state_view, rollout, _add_brakes(state_view, rollout, share))


def _require_evidence(state_view: StateView, rollout: Rollout, status: rollout_pb2.Rollout) -> rollout_pb2.Rollout:
    """Keeps a policy's rollout in TAIL unless the records account for every node. See `completion.py`."""
    if status.state != rollout_pb2.ROLLOUT_STATE_COMPLETED or rollout.job:
        return status
    has_withdrawals = rollout.history is not None and rollout.history.withdrawn_specs
    if not rollout.is_staged or has_withdrawals or _counts_unconfirmed_nodes(state_view, rollout.domain_rollout):
        status.state, status.reason = rollout_pb2.ROLLOUT_STATE_TAIL, _NOT_COMPARED
    return status


def _counts_unconfirmed_nodes(state_view: StateView, domain_rollout: DomainRollout) -> bool:
    """Returns whether the records of a domain's subtree, including its air-gapped sites, leave a node in doubt."""
    record = read_rollout_record(state_view, domain_rollout, domain_rollout.domain)
    sites = list_sites(get_authority_table(state_view), domain_rollout.domain) if record.site_count else ()
    records = (record, *(read_rollout_record(state_view, domain_rollout, site) for site in sites))
    # A downstream controller lacks the records of other branches, and relies on `describe_unconfirmed_sites`.
    has_unconfirmed_sites = bool(record.site_count and record.reason)
    return has_unconfirmed_sites or any(count_nodes(known.waves, *UNCONFIRMED) for known in records)


def _add_brakes(state_view: StateView, rollout: Rollout, status: rollout_pb2.Rollout) -> rollout_pb2.Rollout:
    """Shows the brake of the rollout's domain as a pause, and lists those of other controllers as local stops."""
    for brake in iter_engaged_brakes(state_view, rollout.history) if rollout.history else ():
        time = timestamp(brake.engaged_ms or 0)
        if brake.domain != rollout.domain_rollout.owner and len(status.local_stops) < MAX_LISTED:
            principal = f"controller:{get_authority_table(state_view).records[brake.domain].controller}"
            status.local_stops.add(domain=brake.domain, principal=principal, reason=brake.reason, time=time)
        status.complete = False
        if status.state in AWAITING_USER:
            continue
        if brake.domain == rollout.domain_rollout.domain:
            status.state, status.reason = rollout_pb2.ROLLOUT_STATE_PAUSED, f"braked in {brake.domain}: {brake.reason}"
            status.state_time.CopyFrom(time)
        else:
            status.state, status.reason = rollout_pb2.ROLLOUT_STATE_TAIL, f"braked in {brake.domain}"
    return status


def _build_owner_status(state_view: StateView, rollout: Rollout) -> rollout_pb2.Rollout:
    """Builds the overall status of a rollout from the record of the domain that owns it."""
    domain_rollout, status = rollout.domain_rollout, _build_base_status(state_view, rollout)
    owner_record = read_rollout_record(state_view, domain_rollout, domain_rollout.owner)
    approval_blocker = rollout.approval_blocker
    status.state, status.reason = _get_current_state(state_view, rollout, owner_record)
    is_stopped = status.state in (rollout_pb2.ROLLOUT_STATE_PAUSED, rollout_pb2.ROLLOUT_STATE_ABORTED)
    if (users := rollout.stopped_by) and is_stopped:
        status.reason = f"{status.reason} ({users})" if status.reason else users
    is_waiting = bool(approval_blocker or rollout.merge_blocker)
    status.awaits_approval, status.complete = (
        bool(approval_blocker),
        not (is_waiting or is_stopped or rollout.is_staged),
    )
    if status.HasField("strategy"):
        status.budget, status.used = disruption_budget(rollout.strategy), owner_record.used
    if rollout.is_staged and rollout.matches_record(owner_record):
        status.waves.extend(owner_record.waves)
        status.released_waves = owner_record.released_waves
        status.complete = is_complete(owner_record) and not (
            is_waiting or rollout.is_aborted or owner_record.pending_sites
        )
    if rollout.matches_record(owner_record) and owner_record.state == status.state:
        status.state_time.CopyFrom(owner_record.state_time)
    aborted_domains = sorted({stop.domain for stop in status.local_stops if stop.abort})
    is_in_tail = status.state == rollout_pb2.ROLLOUT_STATE_TAIL and owner_record.silent_domains
    if aborted_domains and (is_in_tail or (owner_record.is_stalled and status.state in UPDATING)):
        aborts = f"{summarize_names(aborted_domains, MAX_EXAMPLES)} aborted it locally, and will not report"
        status.reason = "; ".join(filter(None, (status.reason, aborts)))
    # An unstaged policy has no rollout records that would count the nodes that are held back.
    is_declared = rollout.history is not None and rollout.history.spec is not None
    if (
        status.complete
        and is_declared
        and not rollout.is_staged
        and (reason := describe_observe_only(state_view, domain_rollout.owner))
    ):
        status.state, status.reason, status.complete = rollout_pb2.ROLLOUT_STATE_TAIL, reason, False
    return status


def _get_current_state(
    state_view: StateView, rollout: Rollout, owner_record: DomainRolloutRecord
) -> tuple[rollout_pb2.RolloutState, str]:
    """Returns a rollout's state and reason. The owner's record can lag behind user actions, and is ignored if stale."""
    is_record_current = rollout.matches_record(owner_record)
    if is_record_current and owner_record.state == rollout_pb2.ROLLOUT_STATE_EXPIRED:
        return owner_record.state, owner_record.reason
    has_completed = is_record_current and owner_record.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
    state, reason = derive_state(RolloutConditions(rollout, is_complete=has_completed or not rollout.is_staged))
    if state in AWAITING_USER:
        return state, owner_record.reason if is_record_current and owner_record.state == state else reason
    if not rollout.is_staged:
        return state, reason
    is_resumed = owner_record.state == rollout_pb2.ROLLOUT_STATE_PAUSED and owner_record.epoch != rollout.epoch
    if not is_record_current or is_resumed or owner_record.state == rollout_pb2.ROLLOUT_STATE_WAITING:
        # A resume cannot lift this pause, so the owner's next record is certain to show it.
        target = rollout.history and rollout.history.target
        if target and (changed_release := why_release_changed(state_view, target)):
            return rollout_pb2.ROLLOUT_STATE_PAUSED, changed_release
        return rollout_pb2.ROLLOUT_STATE_UNSPECIFIED, _NOT_PROCESSED
    return owner_record.state, owner_record.reason


def _build_share_status(state_view: StateView, rollout: Rollout, record: DomainRolloutRecord) -> rollout_pb2.Rollout:
    """Builds the status of one descendant domain's part of a rollout, without revealing other domains' data."""
    domain_rollout, share = rollout.domain_rollout, _build_base_status(state_view, rollout)
    share.name = domain_rollout.share_name
    share.share_domain, share.awaits_approval, share.approver = (
        domain_rollout.domain,
        bool(rollout.approval_blocker),
        "",
    )
    if share.HasField("strategy"):
        remove_filters(share.strategy)
        share.budget = disruption_budget(rollout.strategy)
    if not rollout.is_staged:
        share.state, share.reason = derive_state(RolloutConditions(rollout, is_complete=True))
        share.complete = not (share.awaits_approval or rollout.merge_blocker or rollout.is_paused)
        return share
    lead_record = read_rollout_record(state_view, domain_rollout, rollout.lead_domain)
    share.state, lead_reason = _get_current_state(state_view, rollout, lead_record)
    if rollout.matches_record(lead_record):
        share.released_waves = lead_record.released_waves
        share.complete = share.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
        if lead_record.state == share.state:
            share.state_time.CopyFrom(lead_record.state_time)
    if not rollout.matches_record(record):
        share.reason = f"{domain_rollout.domain} has not reported on this revision yet"
        return share
    share.waves.extend(record.waves)
    share.used = record.used
    share.reason = (
        rollout.approval_blocker
        or rollout.merge_blocker
        or describe_exceeded_failure_limit(rollout.strategy, record.waves)
    )
    # The reason for a stop upstream can name the nodes of other domains.
    if rollout.is_lead and share.state not in AWAITING_USER:
        share.reason = lead_reason
    if withheld := rollout.history and rollout.history.withheld:
        share.reason = share.reason or f"revision {withheld.id} is withheld until it is stable"
        if not rollout.revision:
            share.state, share.complete = rollout_pb2.ROLLOUT_STATE_WAITING, False
            share.ClearField("waves")
    return share


def _build_base_status(state_view: StateView, rollout: Rollout) -> rollout_pb2.Rollout:
    """Returns a status with only the fields that do not depend on rollout records."""
    domain_rollout, history, job = rollout.domain_rollout, rollout.history, rollout.job
    status, latest = (
        rollout_pb2.Rollout(name=domain_rollout.name, id=domain_rollout.id, domain=domain_rollout.owner),
        history and ((history.site and history.offered) or history.latest),
    )
    status.exceptions.extend(list_exceptions(state_view, domain_rollout))
    for stop, _ in islice(iter_local_stops(state_view, domain_rollout), MAX_LISTED):
        status.local_stops.add(
            domain=stop.domain, abort=stop.abort, principal=stop.principal, reason=stop.reason, time=stop.time
        )
    if rollout.is_staged or (latest and latest.is_staged):
        status.strategy.CopyFrom(rollout.strategy)
    if job:
        status.summary = (job.spec.action.WhichOneof("action") or "").replace("_", "-")
    if history and latest:
        status.revision, status.summary = latest.id, _summarize_revision(latest)
        status.stable_revision, status.target_revision = id_or_empty(history.stable), rollout.target
    if (source := job or latest) and source.decisions.approval:
        status.approver = source.decisions.approval.approver
    return status


def _summarize_revision(revision: Revision) -> str:
    if revision.is_deletion:
        return "deletion"
    components = sorted(revision.spec.components.items())
    summary = ", ".join(f"{name} {spec.target_version or spec.updater or 'configuration'}" for name, spec in components)
    return "; ".join(filter(None, (summary, revision.record.cause))) if revision.is_merge else summary
