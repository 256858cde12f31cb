"""Deliberate bugs that prove that the checks can fail.

Each bug patches one part of the product or the simulation in this process, and names the invariant that must detect it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import controller.fleet.recovery as recovery_module
import controller.fleet.revisions.history as revision_history
import controller.fleet.revisions.merges as revision_merges
import controller.pki.storage_cipher as cipher_module
import federation.fields.join as join_module
import federation.state.batch_applier as progress_module
import federation.state.moves as move_records_module
import federation.state.state as state_module
import federation.sync.fork_search as fork_search_module
import federation.sync.handshake as handshake_module
import federation.sync.name_claims as name_claims_module
import federation.writes.batch_verification as verification_module
import federation.writes.membership_copies as copies_module
import federation.writes.moves as moves_module
import federation.writes.node_chains as node_chains_module
import federation.writes.placement as placement_module
import federation.writes.receive as receive_module
import federation.writes.signing_blocked as signing_blocked_module
import federation.writes.transfers as transfers_module
from controller.features.rollouts import next_record as run_module
from controller.features.rollouts import nodes as rollout_nodes
from controller.features.rollouts import progress as rollout_progress
from controller.features.rollouts.budget import Ledger
from controller.features.rollouts.engine import Engine
from controller.fleet.assignment import assigned as assigned_module
from controller.fleet.assignment import guard, membership, restore_review
from controller.fleet.assignment.redundancy_groups import Member
from controller.fleet.dispatch import desired_state as desired_state_module
from controller.fleet.gate import rules as gate_rules
from controller.fleet.twin.drift import NodeDrift
from controller.nodelink import desired_state_sender as sender_module
from federation.events.chain import is_pruned
from federation.events.clock import HybridClock, ms_to_hlc
from federation.events.codec import stream_from_message
from federation.events.incarnations import is_valid_incarnation
from federation.events.merge import Siblings, Weight, write_weight
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
from federation.rules.restrictions import StreamRestrictions
from federation.rules.validity import ValidityChecker
from federation.state.batch_applier import BatchApplier
from federation.state.conflicts import ConflictLedger
from federation.state.recovery import RecoveryStatus
from federation.state.state import FederationState
from federation.state.timestamp_caps import TimestampCaps
from federation.state.voided_events import VoidedEvents
from federation.storage.retention import SupersededEventFinder
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox
from federation.writes.ancestor_keys import AncestorKeys
from federation.writes.domains import ConflictStrategyCache
from federation.writes.forwarded_requests import ForwardedRequests
from federation.writes.membership_copies import MembershipCopies
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from tests.simulation import clients as clients_module
from tests.simulation.fields import planted as field_bugs
from tests.simulation.replica import Decision, Replica
from tests.simulation.rollouts import planted as rollout_bugs
from tests.simulation.rollouts import users as users_module
from tests.simulation.simulated_log import SimulatedLog

Make = Callable[[Callable[..., Any]], Callable[..., Any]]


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """A bug's patch target, its replacement, and the invariant that it violates.

    `beside` is a companion bug that disables another safeguard, which would otherwise mask this bug.
    """

    invariant: str
    owner: Any
    name: str
    replacement: Make
    beside: str = ""


def _always(value: Any) -> Make:
    return lambda original: lambda *arguments, **options: value


def _catch_up_at_once(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda state, domain: recovery_module.unfinished_recovery_record(state, domain) is not None


class _NoCipher:
    def encrypt(self, data: bytes, associated_data: None) -> bytes:
        return data

    decrypt = encrypt


def _merge_ignoring_contexts(original: Callable[..., Any]) -> Callable[..., Any]:
    def merge(held: Siblings, write: Any) -> Siblings:
        return held if any(s.dot == write.dot for s in held) else (*held, write)

    return merge


def _merge_dropping_losers(original: Callable[..., Any]) -> Callable[..., Any]:
    def merge(held: Siblings, write: Any) -> Siblings:
        merged: Siblings = original(held, write)
        if merged is held:
            return held
        return (max(merged, key=lambda s: (s.term, s.hlc, s.origin)),)

    return merge


def _last_come_wins(original: Callable[..., Any]) -> Callable[..., Any]:
    def winner(state: FederationState, key: Any) -> Any:
        siblings = state.siblings(key)
        return siblings[-1] if siblings else None

    return winner


def _answer_before_append(original: Callable[..., Any]) -> Callable[..., Any]:
    def commit_next(replica: Any) -> None:
        original(replica)
        if replica.in_flight is not None:
            built, gathered = replica.in_flight
            clients = [g for g in gathered if isinstance(g[1], Decision)]
            replica.in_flight = (built, [g for g in gathered if g not in clients])
            for answer, value in clients:
                answer(value, None)

    return commit_next


def _answer_without_room(original: Callable[..., Any]) -> Callable[..., Any]:
    def no_room(replica: Any, built: Any) -> None:
        if replica.in_flight is not None and replica.in_flight[0] is built:
            for answer, value in replica.in_flight[1]:
                if isinstance(value, Decision):
                    answer(value, None)
        original(replica, built)

    return no_room


def _crash_losing_last_commit(original: Callable[..., Any]) -> Callable[..., Any]:
    def crash(replica: Any) -> None:
        original(replica)
        log = replica.controller.log
        if log.commits:
            log.data.pop()
            for batch in log.commits.pop().batches:
                stream = stream_from_message(batch.stream)
                log.durable[stream] = batch.first_sequence - 1

    return crash


def _transfer_under_the_same_term(original: Callable[..., Any]) -> Callable[..., Any]:
    def next_record(current: Any, *arguments: Any, **options: Any) -> Any:
        record = original(current, *arguments, **options)
        record.term = current.term
        record.since[:] = current.since
        return record

    return next_record


def _rank_without(**ignored: Any) -> Make:
    """Ranks concurrent values without a part of their precedence."""
    return lambda original: lambda state, key, write: original(state, key, write)._replace(**ignored)


def _rank_joins_by_term(original: Callable[..., Any]) -> Callable[..., Any]:
    def rank(state: FederationState, key: Any, write: Any) -> Any:
        precedence = original(state, key, write)
        return precedence._replace(term=(*write.term, write.body().term)) if write.aspect == "authority" else precedence

    return rank


def _ignore_marks(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda unconfirmed, last_write_wins: original(unconfirmed=unconfirmed, last_write_wins=False)


def _rank_by_present_strategy(original: Callable[..., Any]) -> Callable[..., Any]:
    def rank(state: FederationState, key: Any, write: Any) -> Any:
        if write.aspect not in ("policy", "desired_state", "node_spec"):
            return original(state, key, write)
        present = ConflictStrategyCache(state).is_last_write_wins(key.domain, key.aspect)
        weight = write_weight(unconfirmed=write.unconfirmed, last_write_wins=present)
        return original(state, key, write)._replace(weight=weight)

    return rank


def _lift_only_the_master(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda table, domain, write: write.term if write.unconfirmed else original(table, domain, write)


def _never_set_back(original: Callable[..., Any]) -> Callable[..., Any]:
    def tick(clock: Any, wall_ms: int) -> int:
        clock.last = max(clock.last + 1, ms_to_hlc(wall_ms))
        return int(clock.last)

    return tick


def _ignore_timestamp_caps(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda timestamp_caps, domain, lane, write: write.hlc


def _accept_revoked_keys(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda keys, stream, *arguments: (
        "" if is_valid_incarnation(stream.origin.incarnation) else original(keys, stream, *arguments)
    )


def _refuse_other_versions(original: Callable[..., Any]) -> Callable[..., Any]:
    def evaluate(peer: str, stream: Any, batch: Any, state: FederationState, reason: str) -> Any:
        return original(peer, stream, batch, state, reason)._replace(result=ReceiveResult.QUARANTINED)

    return evaluate


def _leave_old_versions(original: Callable[..., Any]) -> Callable[..., Any]:
    """Returns replaced versions of a stream from a child, if the child is faster than the parent."""

    def compare(*arguments: Any, peer_is_parent: bool, wall_ms: int) -> Any:
        comparison = yield from original(*arguments, peer_is_parent=peer_is_parent, wall_ms=wall_ms)
        if peer_is_parent:
            comparison.adopted_offset = None
        else:
            comparison.peer_truncations.clear()
        return comparison

    return compare


def _apply_last_twice(original: Callable[..., Any]) -> Callable[..., Any]:
    def bring(progress: Any, stream: Any, held: Any, batch: Any, applied: Any, merges: Any) -> Any:
        reason = original(progress, stream, held, batch, applied, merges)
        if not reason and batch.writes[-1]:
            merges.single(stream, batch.writes[-1], applied)
        return reason

    return bring


def _leave_blocked(original: Callable[..., Any]) -> Callable[..., Any]:
    def advance(progress: Any, stream: Any, *arguments: Any) -> None:
        if stream not in progress.blocked:
            original(progress, stream, *arguments)

    return advance


def _audit_only_here(original: Callable[..., Any]) -> Callable[..., Any]:
    def write_audit(proposal: Any, record: Any, *, domain: str) -> None:
        if domain == proposal.identity.domain:
            original(proposal, record, domain=domain)

    return write_audit


def _remove_current_values(original: Callable[..., Any]) -> Callable[..., Any]:
    def look_at(superseded: Any, stream: Any, batch: Any, time_ms: int) -> None:
        original(superseded, stream, batch, time_ms)
        superseded.events.setdefault(stream, set()).add(batch.signature.sequence)

    return look_at


def _forbid_foreign_domains(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda scope, stream: original(scope, stream) or scope.is_foreign(stream.domain)


def _link_all_placements(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda state, placements: [tuple(placements)] if placements else []


def _stop_copying_at_the_end(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda state, move: (
        moves_module.MovePhase(move.phase) != moves_module.MovePhase.DONE and original(state, move)
    )


def _trust_pruned_batches(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda chain_hash, batch: any(map(is_pruned, batch.events)) or original(chain_hash, batch)


#: Bugs that only remove a second protection, and are never planted alone.
_COMPANION_BUGS = {
    "gate-open": PlantedBug("I29", gate_rules, "_run_checks", _always([])),
    "losers-not-repeated": PlantedBug("I2", state_module, "is_cited", _always(True)),
    "revisions-unmerged": PlantedBug("I46", revision_merges, "_is_latest_outdated", _always(False)),
    "ancestor-keys-unchecked": PlantedBug("I11", AncestorKeys, "admit", _always(True), "versions-refused"),
}

PLANTED: dict[str, PlantedBug] = {
    "last-come-wins": PlantedBug("I1", FederationState, "winner", _last_come_wins),
    "merge-ignores-contexts": PlantedBug("I2", state_module, "merge", _merge_ignoring_contexts),
    "merge-drops-losers": PlantedBug("I2", state_module, "merge", _merge_dropping_losers, "losers-not-repeated"),
    "deletions-hide-changes": PlantedBug("I2", state_module, "find_lost_values", _always(())),
    "rivals-unrecorded": PlantedBug("I2", ConflictLedger, "record_concurrent", _always(None)),
    "answer-before-append": PlantedBug("I3", Replica, "_commit_next", _answer_before_append),
    "full-log-answers": PlantedBug("I3", Replica, "_no_room", _answer_without_room),
    "log-without-fsync": PlantedBug("I3", Replica, "crash", _crash_losing_last_commit),
    "current-values-removed": PlantedBug("I3", SupersededEventFinder, "_scan_batch", _remove_current_values),
    "grants-unchecked": PlantedBug("I4", progress_module, "check_batch", _always("")),
    "terms-unchecked": PlantedBug("I4", progress_module, "check_event", _always("")),
    "term-not-raised": PlantedBug("I5", transfers_module, "next_authority_record", _transfer_under_the_same_term),
    "fence-off": PlantedBug("I6", SimulatedLog, "_is_fenced", _always(False)),
    "terms-unranked": PlantedBug("I6", FederationState, "rank", _rank_without(term=())),
    "later-wins": PlantedBug("I6", FederationState, "rank", _rank_without(weight=Weight.NORMAL)),
    "master-always-wins": PlantedBug("I6", state_module, "write_weight", _ignore_marks),
    "strategy-turns-winners": PlantedBug("I6", FederationState, "rank", _rank_by_present_strategy),
    "only-master-lifted": PlantedBug("I6", AuthorityTable, "rank_term", _lift_only_the_master),
    "timestamp-caps-ignored": PlantedBug("I7", TimestampCaps, "effective_hlc", _ignore_timestamp_caps),
    "clock-never-set-back": PlantedBug("I7", HybridClock, "tick", _never_set_back),
    "own-future-stands": PlantedBug("I7", TimestampCaps, "handle_clock_regression", _always(None)),
    "apply-twice": PlantedBug("I9", BatchApplier, "_apply_batch", _apply_last_twice),
    "requests-forgotten": PlantedBug("I9", Proposal, "earlier_request", _always(None)),
    "passed-on-forgotten": PlantedBug("I9", ForwardedRequests, "forwarded_to", _always(None)),
    "no-way-is-doubt": PlantedBug("I9", ForwardedRequests, "cancel_attempt", _always(None)),
    "signatures-unverified": PlantedBug("I10", KeyRing, "is_signature_valid", _always(True)),
    "old-keys-good": PlantedBug("I10", KeyRing, "check_entitlement", _accept_revoked_keys),
    "revoked-goes-on": PlantedBug("I10", StreamRestrictions, "limit", _always(None)),
    "void-stands": PlantedBug("I10", ValidityChecker, "_has_invalid_events", _always(False)),
    "versions-refused": PlantedBug("I15", receive_module, "_classify_mismatched_batch", _refuse_other_versions),
    "detours-open": PlantedBug(
        "I11", receive_module, "_is_outside_peer_subtree", _always(False), "ancestor-keys-unchecked"
    ),
    "refused-takes-place": PlantedBug(
        "I10", receive_module, "_permanent_rejection_reason", _always(""), "versions-refused"
    ),
    "audit-lost": PlantedBug("I12", clients_module, "write_audit", _audit_only_here),
    "not-reappended": PlantedBug("I16", Proposal, "reappend", _always(None)),
    "voided-unreported": PlantedBug("I16", VoidedEvents, "add", _always(None)),
    "old-versions-return": PlantedBug("I17", fork_search_module, "compare", _leave_old_versions),
    "slots-granted-twice": PlantedBug("I18", Ledger, "free_slots", rollout_bugs.forget_granted_slots),
    "slots-never-freed": PlantedBug("I19", run_module, "free_written_off", _always(None)),
    "retired-keep-slots": PlantedBug("I19", run_module, "free_written_off", rollout_bugs.keep_retired_slots),
    "never-repaired": PlantedBug("I19", rollout_nodes, "choose_revision", rollout_bugs.never_repair),
    "empty-canary-skipped": PlantedBug("I20", rollout_progress, "has_successful_canary", _always(True)),
    "completed-without-offline": PlantedBug(
        "I24", rollout_progress, "UNFINISHED", rollout_bugs.complete_without_offline_nodes
    ),
    "failed-nodes-vanish": PlantedBug("I25", rollout_nodes, "_STEP_STATES", rollout_bugs.lose_failed_nodes),
    "no-way-back-ignored": PlantedBug("I26", guard, "why_version_blocked", _always("")),
    "leftovers-delivered": PlantedBug("I26", guard, "why_values_orphaned", _always("")),
    "stragglers-forgotten": PlantedBug("I27", rollout_nodes, "choose_revision", rollout_bugs.forget_stragglers),
    "steps-stay-behind": PlantedBug("I28", membership, "drop_steps", rollout_bugs.leave_steps_behind),
    "hidden-pinned-early": PlantedBug(
        "I29", rollout_nodes.RolloutNodes, "_group_into_classes", rollout_bugs.pin_hidden_revisions_early
    ),
    "pauses-ignored": PlantedBug("I29", rollout_nodes, "choose_revision", rollout_bugs.ignore_pauses, "gate-open"),
    "enrolled-on-current": PlantedBug("I34", membership, "pin_stable", rollout_bugs.enroll_on_current),
    "pruned-at-once": PlantedBug("I35", users_module, "prune_blockers", _always([])),
    "finished-rollouts-wake": PlantedBug("I36", Engine, "on_rows_changed", rollout_bugs.wake_all_rollouts),
    "waiting-waves-pass": PlantedBug("I37", rollout_progress, "_hold_for_waiting_nodes", _always(False)),
    "stragglers-start-together": PlantedBug(
        "I37", rollout_nodes, "count_open_waves", rollout_bugs.open_all_local_waves
    ),
    "filtered-wave-borrows": PlantedBug(
        "I37", rollout_progress, "_advance_before_canary", rollout_bugs.borrow_despite_filter
    ),
    "partial-canaries-count": PlantedBug(
        "I37", assigned_module, "find_untested_change", rollout_bugs.overlook_partial_changes
    ),
    "sites-borrow-slots": PlantedBug("I39", revision_history, "find_site", _always("")),
    "full-groups-admit": PlantedBug("I38", Member, "waits_for", _always(False)),
    "partly-failed-members-go-ahead": PlantedBug("I38", Member, "waits_for", rollout_bugs.repair_working_components),
    "permits-unchecked": PlantedBug("I38", desired_state_module, "restrict_to_permit", _always({})),
    "lost-writes-undone": PlantedBug("I43", restore_review, "_build_components", _always({})),
    "held-in-spec": PlantedBug("I44", NodeDrift, "state", rollout_bugs.call_held_nodes_in_spec),
    "quarantines-wake-nobody": PlantedBug("I47", sender_module, "_NODE_ASPECTS", rollout_bugs.overlook_lifecycles),
    "deadlines-unsent": PlantedBug("I47", gate_rules.Gate, "find_deadline_ms", _always(None)),
    "clash-ends-link": PlantedBug("I15", LinkScope, "is_forbidden", _forbid_foreign_domains),
    "parents-uncompared": PlantedBug("I21", name_claims_module, "_known_parents", _always(())),
    "epochs-across-chains": PlantedBug("I21", node_chains_module, "_group_connected_domains", _link_all_placements),
    "nodes-fall-to-winner": PlantedBug("I21", node_chains_module, "_is_valid_reference", _always(True)),
    "retired-still-count": PlantedBug("I22", AuthorityTable, "retire", _always(None)),
    "retired-return": PlantedBug("I22", handshake_module, "close_if_retired", _always(None)),
    "late-declarations-stay": PlantedBug("I23", moves_module, "has_pending_work", _stop_copying_at_the_end),
    "former-parent-writes-on": PlantedBug("I23", move_records_module, "is_after_cutoff", _always(False)),
    "end-not-awaited": PlantedBug("I23", moves_module, "_is_writer_finished", _always(True)),
    "source-writes-on": PlantedBug("I23", signing_blocked_module, "pause_reason", _always("")),
    "recovery-mode-skipped": PlantedBug("I30", RecoveryStatus, "_is_unfinished", _always(False)),
    "recovery-ends-alone": PlantedBug("I30", recovery_module, "_has_caught_up", _catch_up_at_once),
    "decisions-not-copied": PlantedBug("I31", copies_module, "_needs_backup_copy", _always(False)),
    "late-zones-not-retired": PlantedBug("I31", MembershipCopies, "_lost_join", _always(None)),
    "parent-never-answers": PlantedBug("I32", recovery_module, "_children_awaiting_target", _always(iter(()))),
    "copies-in-plaintext": PlantedBug("I33", cipher_module, "AESSIV", _always(_NoCipher())),
    "thief-writes-on": PlantedBug("I40", StreamRestrictions, "limit", _always(None)),
    "theft-not-undone": PlantedBug("I40", ValidityChecker, "_has_invalid_events", _always(False)),
    "thief-follows-node": PlantedBug("I41", placement_module, "_may_copy_late", _always(True)),
    "thief-reclaims-node": PlantedBug("I41", node_chains_module, "_has_left_subtree", _always(False)),
    "pruned-batches-unverified": PlantedBug("I41", verification_module, "matches_signature", _trust_pruned_batches),
    "forged-epoch-wins": PlantedBug("I42", placement_module, "_iter_epochs", _always(())),
    "joins-outranked": PlantedBug("I45", FederationState, "rank", _rank_joins_by_term),
    "whole-value-wins": PlantedBug("I46", state_module, "read_value", field_bugs.pick_whole_value),
    "replaced-changes-return": PlantedBug("I46", join_module, "_find_survivors", field_bugs.keep_replaced_changes),
    "protections-ranked": PlantedBug("I46", join_module, "find_protection", _always(None)),
    "one-side-delivered": PlantedBug("I46", revision_history, "merge_fields", _always(None), "revisions-unmerged"),
    "never-resent": PlantedBug("I15", Outbox, "reposition", _always(None)),
    "never-judged-again": PlantedBug("I15", BatchApplier, "advance", _leave_blocked),
}


@contextmanager
def plant_bug(name: str) -> Iterator[PlantedBug]:
    """Activates a bug and its companion for the duration of the block."""
    bug = (PLANTED | _COMPANION_BUGS)[name]
    replaced = patch.object(bug.owner, bug.name, bug.replacement(getattr(bug.owner, bug.name)))
    # Other runs of the same seed have the same writes, and must not share their cached merges.
    own_cache = patch.object(join_module, "_cache", OrderedDict[Any, Any]())
    with plant_bug(bug.beside) if bug.beside else nullcontext(), replaced, own_cache:
        yield bug
