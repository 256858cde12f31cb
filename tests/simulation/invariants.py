"""The invariants of a fleet after all faults have ended. Each check raises `InvariantViolated`."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from federation.events.aliases import find_alias
from federation.events.aspects import BATCH_DECISION, KEY_RETIREMENT
from federation.events.causality import covers
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import Term, Write
from federation.events.identifiers import Aspect, Dot, Key, Lane, Origin, StreamId
from federation.events.merge import pick_winner
from federation.fields.values import conflicting_writes, find_merged_writes
from federation.rules.restrictions import decision_stream
from federation.state.deletions import VALUE_ASPECTS
from federation.state.name_collisions import is_blocked_by_collision
from federation.state.state import FederationState
from federation.writes.pending_records import conflicts_to_record
from tests.simulation.digests import check_peers_verify
from tests.simulation.fields.checks import check_state
from tests.simulation.fields.ledger import MERGED_ASPECTS
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.history import SHARED_IDS, Tenure, get_execution, identify
from tests.simulation.keys import ROOT, VERIFIER
from tests.simulation.losses import check_losses, is_reported, iter_writes, list_reports
from tests.simulation.observed_state import ObservedState
from tests.simulation.replica import MAX_REPLAYS
from tests.simulation.world import InvariantViolated, count_examination, require

#: The maximum skew between correct clocks.
HONEST_SKEW_MS = 3_000

#: What a controller knows of a domain: key -> (concurrent values, the winner's ID, the merged value, its timestamp).
View = dict[str, dict[Key, tuple[Any, ...]]]

#: The events of a log that no repair has dropped.
Stored = list[tuple[StreamId, Write]]


def check(fleet: Fleet) -> None:
    """Checks all invariants."""
    states = {c.name: _state(c) for c in fleet.controllers}
    root = states[fleet.root.name]
    stored = list(iter_writes(map(root.validity.truncations.filter_commit, fleet.root.log.commits)))
    void = _Void(fleet, stored)
    _check_void(fleet, states, void)
    _check_in_sync(fleet, states)
    _check_authority(fleet, states)
    _check_convergence(fleet, states)
    if fleet.declared is not None:
        fleet.declared.check()
    _check_merge(fleet, states, stored)
    for member in fleet.members:
        check_state(fleet.history, states[member.name])
    _check_deletions(fleet, root)
    _check_durability(fleet)
    check_losses(fleet)
    _check_requests(fleet)
    _check_audit(fleet, stored, void)
    _check_terms(fleet, states)
    _check_clocks(fleet, states)
    _check_replay(fleet, states)


class _Void:
    """The voided events, computed from the revocations in the root's log independently of the core."""

    def __init__(self, fleet: Fleet, stored: Stored) -> None:
        self._revocations: defaultdict[str, list[Any]] = defaultdict(list)
        revocations = [(stream, write) for stream, write in stored if write.aspect == "stream_revoked"]
        # Upstream authors come first, because their revocations can void the others.
        # A replaced root revokes itself, so its later incarnations come before its earlier ones.
        revocations.sort(key=lambda entry: entry[0].origin.incarnation, reverse=True)
        revocations.sort(key=lambda entry: fleet.by_name[entry[0].origin.controller].number)
        #: The stream ends that a replaced root lists in its subdomains, by revoked incarnation.
        self._separate_ends: defaultdict[Origin, list[Any]] = defaultdict(list)
        for stream, write in revocations:
            if (body := write.body()).positions_only:
                self._separate_ends[Origin(body.controller, body.incarnation)] += body.streams
            elif not (write.body().deferred_by or self.covers(stream, write.sequence)):
                self._revocations[write.body().controller].append(write.body())

    def last(self, stream: StreamId) -> int | None:
        """Returns the last valid event of a stream, or None if the stream is not revoked."""
        origin, cutoffs = stream.origin, []
        for body in self._revocations[origin.controller]:
            if origin.incarnation <= body.incarnation:
                named = [
                    end.last_sequence
                    for end in (*body.streams, *self._separate_ends[Origin(body.controller, body.incarnation)])
                    if (end.domain, end.incarnation, end.lane) == (stream.domain, origin.incarnation, int(stream.lane))
                ]
                cutoffs.append(min(named, default=0))
        return min(cutoffs, default=None)

    def covers(self, stream: StreamId, sequence: int) -> bool:
        """Returns whether an event is void."""
        last = self.last(stream)
        return last is not None and sequence > last

    def write(self, key: Key, dot: Dot) -> bool:
        """Returns whether a write of a key is void."""
        return self.covers(StreamId(key.domain, dot.origin, key.aspect.lane), dot.sequence)


def _check_void(fleet: Fleet, states: dict[str, FederationState], void: _Void) -> None:
    """I10: no void event has an effect at any member."""
    for name, state in ((member.name, states[member.name]) for member in fleet.members):
        for stream, stream_state in state.streams.items():
            last = void.last(stream)
            if last is not None:
                message = f"{name} has {stream} in effect up to {stream_state.applied}, revoked at {last}"
                require(stream_state.applied <= last, "I10", message)
        for key, siblings in state.table.items():
            for write in siblings:
                if void.write(key, write.dot):
                    _fail("I10", f"{name} has {key} by {write.dot}, which is void")


def _state(controller: Controller) -> FederationState:
    leader = controller.leader
    if leader is None:
        raise InvariantViolated("I15", f"{controller.name} has no leader")
    return leader.state


def shared_domains(fleet: Fleet, child: Controller) -> set[str]:
    """Returns the domains that a child syncs with its parent: its ancestors, its own, and its descendants."""
    shared = {c.domain for c in fleet.controllers if child in _path(fleet, c) and not c.is_abandoned}
    return shared | {c.domain for c in _path(fleet, child)}


def _replicated_domains(fleet: Fleet, child: Controller) -> set[str]:
    """Returns the shared domains, except those whose declaration is lost or void. I5 says when that is allowed."""
    tree = _state(child).authority
    return {domain for domain in shared_domains(fleet, child) if tree.get_path(domain)}


def _path(fleet: Fleet, controller: Controller) -> list[Controller]:
    path = [controller]
    while path[-1].parent is not None:
        path.append(fleet.controllers[path[-1].parent])
    return path


def _list_syncing_children(fleet: Fleet) -> list[Controller]:
    """Returns the controllers that must agree with their parent, which includes linked ones in a retired subtree."""
    members = fleet.members
    return [
        controller
        for controller in fleet.controllers[1:]
        if controller in members or (controller.is_linked and not _needs_operator(fleet, controller))
    ]


def _needs_operator(fleet: Fleet, child: Controller) -> bool:
    """Returns whether a link waits for a grant or a confirmation, which nobody gives in a retired subtree."""
    ends = _path(fleet, child)[:2]
    return any(leader_of(controller).proposal().signing_blocked for controller in ends) or any(
        state.authority.get_path(child.domain) is None or state.blocked or state.validity.restrictions.list_deferred()
        for state in map(_state, ends)
    )


def _fail(invariant: str, message: str) -> None:
    raise InvariantViolated(invariant, message)


def _check_in_sync(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """I15: all sessions are connected, all events have arrived, and none is blocked."""
    for child in fleet.members[1:]:
        if child.courier is not None:
            if child.courier.error:
                _fail("I15", child.courier.error)
        elif not child.is_in_sync:
            _fail("I15", f"{child.name} is not in sync with its parent")
    for controller in fleet.members:
        for stream, stream_state in states[controller.name].streams.items():
            if fleet.is_misdelivered(stream, controller):
                continue
            limit = states[controller.name].limit(stream)
            due = stream_state.received if limit is None else min(stream_state.received, limit.last)
            if stream_state.applied != due and not is_blocked_by_collision(states[controller.name], stream):
                # If the domain's declaration was void before it got here, only other controllers know why.
                state = states[controller.name]
                reporters = [state] if state.authority.get_path(stream.domain) else states.values()
                if any(reporter.voided.streams.get(stream, 0) >= due for reporter in reporters):
                    continue  # The events depend on a voided grant, and I16 requires their report.
                forged = stream in fleet.history.forged
                _fail(
                    "I11" if forged else "I21" if stream.domain in SHARED_IDS else "I15",
                    f"{controller.name} holds back {stream} at {stream_state.applied} of {due}: "
                    f"{stream_state.waiting_reason}",
                )
    for child in _list_syncing_children(fleet):
        assert child.parent is not None
        below, above = states[child.name], states[fleet.controllers[child.parent].name]
        shared = _replicated_domains(fleet, child)
        beneath = shared & {c.domain for c in fleet.controllers if child in _path(fleet, c)}
        for stream in {**below.streams, **above.streams}:
            audit = stream.lane is Lane.AUDIT
            if stream.domain not in (beneath if audit else shared):
                continue
            here, there = _valid_length(below, stream), _valid_length(above, stream)
            # An ancestor's audit events are never sent downstream.
            is_private = audit and fleet.by_name[stream.origin.controller].domain not in beneath
            invariant = "I11" if stream in fleet.history.forged else "I15"
            message = f"{stream}: {child.name} holds {here}, its parent {there}"
            require(here == (0 if is_private else there), invariant, message)


def _valid_length(state: FederationState, stream: StreamId) -> int:
    """Returns a stream's length, excluding void events."""
    limit = state.limit(stream)
    received = state.received(stream)
    return received if limit is None else min(received, limit.last)


def _check_authority(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """I5: all controllers that know a domain know the same master-of-record."""
    for child in _list_syncing_children(fleet):
        assert child.parent is not None
        below, above = states[child.name], states[fleet.controllers[child.parent].name]
        for domain in sorted(shared_domains(fleet, child)):
            one, other = below.authority.get_record(domain), above.authority.get_record(domain)
            # A restore can lose the join of a zone that must not be admitted again.
            count_examination("I5")
            if one != other or (one is None and not fleet.is_retired(domain)):
                _fail("I5", f"{child.name} and its parent differ on who holds {domain}")


def _view(state: FederationState) -> View:
    view: defaultdict[str, dict[Key, tuple[Any, ...]]] = defaultdict(dict)
    for key, siblings in state.table.items():
        winner = state.winner(key)
        assert winner is not None
        effective = state.timestamp_caps.effective_hlc(key.domain, key.aspect.lane, winner)
        view[key.domain][key] = (sorted((s.dot, s.raw) for s in siblings), winner.dot, winner.raw, effective)
    return view


def _check_convergence(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """I1: a domain's controllers agree on concurrent values, winners and confirmations of autonomous writes."""
    for name, state in states.items():
        is_cut_off = fleet.is_retired(fleet.by_name[name].domain)
        if not is_cut_off and any(
            stream.domain not in state.authority.retired
            # A domain under a retired parent is not listed as retired if its declaration is void.
            and (stream.domain in state.authority.records or not fleet.is_retired(stream.domain))
            for stream in state.confirmations.unconfirmed
        ):
            _fail("I1", f"{name} takes {state.confirmations.unconfirmed} for unseen by their masters")
    views = {name: _view(state) for name, state in states.items()}
    for child in _list_syncing_children(fleet):
        assert child.parent is not None
        parent = fleet.controllers[child.parent]
        for domain in sorted(_replicated_domains(fleet, child)):
            below = views[child.name].get(domain, {})
            above = views[parent.name].get(domain, {})
            count_examination("I1")
            if below != above:
                differing = [k for k in {**below, **above} if below.get(k) != above.get(k)]
                _fail("I1", f"{child.name} and {parent.name} differ on {differing[:3]}")
            recorded = {i for i, (k, _) in states[child.name].conflicts.recorded.items() if k[0] == domain}
            if recorded != {i for i, (k, _) in states[parent.name].conflicts.recorded.items() if k[0] == domain}:
                _fail("I1", f"{child.name} and {parent.name} know other conflicts of {domain}")
        check_peers_verify(states[parent.name], parent.domain, states[child.name], child.domain)


def _maximal(writes: Iterable[Write]) -> set[tuple[Origin, int]]:
    """Returns the writes that no other writer had seen, computed independently of the core."""
    seen: dict[Origin, int] = {}
    listed, maximal = list(writes), set[tuple[Origin, int]]()
    for write in listed:
        for origin, sequence in write.context:
            if seen.get(origin, 0) < sequence:
                seen[origin] = sequence
    for write in listed:
        alias = find_alias(write)
        if seen.get(write.origin, 0) < write.sequence or (
            alias and not any(covers(w.context, write.dot) and covers(w.context, alias) for w in listed)
        ):
            maximal.add(write.dot)
    return maximal


def _check_merge(fleet: Fleet, states: dict[str, FederationState], stored: Stored) -> None:
    """I2: a value that no other writer had seen still exists.

    Losing, merged and resolved values are in one of the master-of-record's conflict records.
    """
    root = states[fleet.root.name]
    pairs: defaultdict[Key, list[tuple[Dot, ...]]] = defaultdict(list)
    applied: defaultdict[Key, list[Write]] = defaultdict(list)
    for stream, write in stored:
        if write.raw in fleet.history.unverifiable_forgeries:
            continue  # The applied position passes a discarded event, whose value must not stand.
        if stream.lane is not Lane.AUDIT and write.sequence <= root.streams[stream].applied:
            applied[Key(stream.domain, write.subject, write.aspect)].append(write)
    fleet.history.figures.conflicts = 0
    for key, writes in applied.items():
        expected = {w.dot for w in writes} if key.aspect.grow_only else _maximal(writes)
        standing = {(s.origin, s.sequence) for s in root.siblings(key)}
        if standing != expected:
            _fail("I2", f"{key}: {sorted(standing)} stand, not {sorted(expected)}")
        # A retired domain has no master-of-record.
        if not key.aspect.contested or key.domain not in root.authority.records:
            continue
        siblings = root.siblings(key)
        rivals = conflicting_writes(key, siblings, root.rank) or find_merged_writes(key, siblings, root.rank)
        if rivals:
            pairs[key].append(tuple(r.dot for r in rivals))
        pairs[key].extend(w.resolves for w in writes if w.resolves)
    for key, groups in pairs.items():
        record = root.authority.records[key.domain]
        master = states[record.master_of_record]
        request_of = {w.dot: (w.principal, w.request_id) for w in applied[key]}
        recorded = [_values(listed, request_of) for listed in _recorded(master, key)]
        for group in groups:
            if not request_of.keys() >= set(group):
                continue  # One of the values is void or lost.
            fleet.history.figures.conflicts += 1
            count_examination("I2")
            if not any(_values(group, request_of) <= listed for listed in recorded):
                _fail("I2", f"the conflict of {group} on {key} is not recorded at {master.controller}")


def _check_deletions(fleet: Fleet, root: FederationState) -> None:
    """I2: a deletion does not remove a change that its writer had not seen."""
    deleted = fleet.history.deleted
    for key, deletions in root.table.items():
        # Only the clients, which delete nodes, record what they had seen.
        if key.domain not in root.authority.records or not all(get_execution(w) in deleted for w in deletions):
            continue
        if key.aspect != "existence" or any(write.body().exists for write in deletions):
            continue
        seen = fleet.history.add_superseded(value for write in deletions for value in deleted[get_execution(write)])
        for aspect in VALUE_ASPECTS:
            for write in root.siblings(Key(*key[:2], aspect)):
                if identify(key.domain, write) not in seen and _has_changes(fleet, Key(*key[:2], aspect), write):
                    _fail("I2", f"{write.dot} of {key.subject} is lost to a deletion, and no conflict")


def _has_changes(fleet: Fleet, key: Key, write: Write) -> bool:
    """Returns False if a write and all its predecessors have only repeated the empty value."""
    if key.aspect not in MERGED_ASPECTS:
        return True
    return any(edit.changed != frozenset() for edit in fleet.history.fields.list_known(key, [write]))


def _recorded(state: FederationState, key: Key) -> list[list[Dot]]:
    return [
        [Dot(Origin(s.controller, s.incarnation), s.sequence) for s in write.body().siblings]
        for recorded_key, write in state.conflicts.recorded.values()
        if recorded_key == key
    ]


def _values(dots: Iterable[Dot], request_of: Mapping[Dot, tuple[str, str]]) -> set[object]:
    """Returns the values of some writes. Writes of one request count as one value."""
    return {request_of[dot] if dot in request_of and request_of[dot][1] else dot for dot in dots}


def _check_durability(fleet: Fleet) -> None:
    """I3: an acknowledged write is in the log of its controller, unless a restore has replaced that log."""
    requests = {controller.name: controller.log.list_requests() for controller in fleet.controllers}
    for request_id, writer in fleet.history.acknowledged:
        count_examination("I3")
        if request_id not in requests[writer] and (request_id, writer) not in fleet.history.destroyed:
            _fail("I3", f"{request_id} was acknowledged, but {writer} has lost it")


def _check_terms(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """I6: an earlier master-of-record's value never wins against its successor's.

    Within one tenure, the winner depends on the conflict strategies that the writers knew.
    """
    root = states[fleet.root.name]
    tenures, forked = fleet.history.tenures, fleet.history.reissued_terms
    for key, siblings in root.table.items():
        if len(siblings) < 2 or not key.aspect.contested or key.aspect == "authority":
            continue
        record = root.authority.get_record(key.domain)
        if record is None or forked.intersection(root.authority.get_path(key.domain) or ()):
            continue
        winner = pick_winner(key, siblings, root.rank)
        won = tenures.get(get_execution(winner))
        ranked = [other_write for other_write in siblings if root.authority.is_term_known(key.domain, other_write.term)]
        count_examination("I6")
        if ranked and winner not in ranked:
            _fail("I6", f"{key}: {winner.dot} wins although its term is unknown")
        # After a restore, a log may begin a second version of a term. The tenure that is valid in the end
        # replaces the other.
        stands = tuple(record.since)
        may_reissue_terms = not fleet.history.forgetful.isdisjoint(root.authority.controllers_on_path(record.parent))
        for sibling in ranked:
            lost = tenures.get(get_execution(sibling))
            if (
                won
                and lost
                and won.held
                and lost.held
                and won.since < lost.since
                and won.since != stands
                # An ancestor domain's newer term outranks every master-of-record appointed under an older one.
                and winner.term[:-1] <= sibling.term[:-1]
                # A forced transfer to the current master-of-record starts a term within the old tenure. That term can
                # reuse the number of a lost or voided transfer, whose target then is a rival and not a successor.
                and not (may_reissue_terms and winner.term >= sibling.term)
            ):
                _fail(
                    "I6",
                    f"{key}: {winner.dot} of the tenure since {won.since} wins against {sibling.dot} of the "
                    f"one since {lost.since}",
                )
            if won and lost and won.since == lost.since:
                _check_strategy(root, key, stands, (winner, won), (sibling, lost))


def _check_strategy(
    root: FederationState, key: Key, stands: Term, winning: tuple[Write, Tenure], losing: tuple[Write, Tenure]
) -> None:
    """Checks the order of two values from one tenure, regardless of the domain's current strategy.

    Under master-wins, the master-of-record's value ranks first, and a value written under autonomy ranks last.
    Otherwise, and between values of equal rank, the later one wins. `stands` is the start of the current tenure.
    """
    (winner, won), (loser, lost) = winning, losing

    def order(write: Write, made: Tenure) -> tuple[int, int]:
        kind = 0 if made.last_write_wins else 1 if made.held else -1
        return kind, root.effective_hlc(key, write)

    if stands == lost.since and (lost.held or lost.last_write_wins):
        # No upstream transfer counts against such a value. But the winner's writer may have known a record that lost.
        terms_are_level = winner.term <= root.authority.get_term(key.domain)
    else:
        # The terms that each writer knew apply, unless a rival record has replaced the one that they knew.
        terms_are_level = winner.term == loser.term and (stands == lost.since or winner.term < stands)
    if terms_are_level and order(winner, won) < order(loser, lost):
        _fail("I6", f"{key}: {winner.dot} ({won}) wins against {loser.dot} ({lost})")


def _check_clocks(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """I7: no effective timestamp is in the future, or, for a remote write, too late for its arrival at the root."""
    root = states[fleet.root.name]
    # Only a session can show a writer that its clock was ahead, rather than that it is behind now. Other writes
    # are limited by the time of their receipt.
    linked = [member for member in fleet.members if member.is_linked]
    with_peer_clock = {end.name for controller in linked for end in _path(fleet, controller)[:2]}
    now = ms_to_hlc(fleet.world.wall_ms + HONEST_SKEW_MS + MAX_AHEAD_MS)
    for key, siblings in root.table.items():
        lane = key.aspect.lane
        for write in siblings:
            if root.effective_hlc(key, write) > now and write.origin.controller in with_peer_clock:
                _fail("I7", f"{key} by {write.dot} counts as made {write.hlc >> 16} ms, in the future")
            if write.origin.controller == fleet.root.name:
                continue
            stream = StreamId(key.domain, write.origin, lane)
            bound = fleet.history.bound_at_root(stream, write.sequence)
            effective = root.timestamp_caps.effective_hlc(key.domain, lane, write)
            count_examination("I7")
            if bound is not None and effective > bound:
                _fail("I7", f"{stream} {write.sequence} counts from {effective >> 16} ms, but came by {bound >> 16} ms")


def _check_requests(fleet: Fleet) -> None:
    """I9: a process that has forwarded a request does not also execute it under autonomy."""
    history = fleet.history
    for request_id, executions in history.executions.items():
        ways = {execution: history.ways[execution] for execution in sorted(executions) if execution in history.ways}
        forwarders = {process for way in ways.values() for process in way[:-1]}
        for execution, (*_, executor) in ways.items():
            if not history.tenures[execution].held:
                require(executor not in forwarders, "I9", f"{executor} executed {request_id} too, having passed it on")


def _check_audit(fleet: Fleet, stored: Stored, void: _Void) -> None:
    """I12: every request is audited. An entry that a member has reaches the root, unless it is void or reported."""
    history, reports = fleet.history, list_reports(fleet)
    for executions in history.executions.values():
        for request_id, writer, _ in sorted(executions):
            is_copy = all(execution[1] != writer for execution in executions & history.tenures.keys())
            if (request_id, writer) not in history.audited and not is_copy:
                _fail("I12", f"{request_id}, executed by {writer}, has no audit entry")
    at_root = {(write.origin.controller, write.hlc) for _, write in stored if write.aspect == "audit"}
    for member in fleet.members:
        entries = list(iter_writes(member.log.commits, Lane.AUDIT))
        accounted = at_root | {(w.origin.controller, w.hlc) for s, w in entries if void.covers(s, w.sequence)}
        for stream, write in entries:
            count_examination("I12")
            if (stream.origin.controller, write.hlc) not in accounted and not is_reported(
                reports, stream.domain, write
            ):
                _fail("I12", f"the root lacks the audit entry {stream} {write.sequence} of {member.name}")


def _find_actionable_conflicts(state: FederationState) -> set[str]:
    """Returns the unrecorded conflicts that are still open, or that this controller must record."""
    own = (conflict.conflict_id for conflict in conflicts_to_record(state, state.controller))
    return state.conflicts.unrecorded.keys() & {*own, *state.conflicts.open_keys.values()}


def _find_reordered_conflicts(live: FederationState, fresh: FederationState) -> set[str]:
    """Returns the past conflicts that need no action, in subtrees where only one state preloaded an unblocking record.

    A batch decision unblocks a stream, and so does a repeated key retirement, which raises the key's final positions.
    If the record is preloaded, this happens earlier, so other values are briefly concurrent.
    """

    def list_differing(aspect: Aspect) -> list[Any]:
        left, right = (state.validity.preloaded.records.get(aspect, set()) for state in (live, fresh))
        return [aspect.message.FromString(body) for body in left ^ right]

    retirements = Counter(body.key_id for body in live.validity.discovered.bodies(KEY_RETIREMENT))
    domains = {decision_stream(body).domain for body in list_differing(BATCH_DECISION)}
    domains |= {body.domain for body in list_differing(KEY_RETIREMENT) if retirements[body.key_id] > 1}
    affected = {
        conflict_id
        for state in (live, fresh)
        for conflict_id, conflict in state.conflicts.unrecorded.items()
        if any(state.authority.is_within(conflict.key.domain, domain) for domain in domains)
    }
    return affected - _find_actionable_conflicts(live) - _find_actionable_conflicts(fresh)


def _check_replay(fleet: Fleet, states: dict[str, FederationState]) -> None:
    """A replay of a random controller's log must give the same state as its leader has."""
    controller = fleet.world.rng.choice(fleet.controllers)
    fresh = ObservedState(controller.name, VERIFIER, ROOT.public_key, fleet.history)
    for _ in range(MAX_REPLAYS):
        for data in controller.log.data:
            commit = controller.parse(data)
            fresh.apply(commit.offset, commit)
        if fresh.validity.is_final:
            break
        fresh = ObservedState(
            controller.name, VERIFIER, ROOT.public_key, fleet.history, fresh.validity.invalidations_to_preload()
        )
    live = states[controller.name]
    if _view(fresh) != _view(live) or fresh.authority.records != live.authority.records:
        _fail("I3", f"a replay of the log of {controller.name} gives another state")
    reordered = _find_reordered_conflicts(live, fresh)
    due, due_again = (replica_state.conflicts.unrecorded.keys() - reordered for replica_state in (live, fresh))
    needed = set(due)
    if fleet.history.figures.removed:
        # Controllers other than the master-of-record keep conflicts between superseded values, which can be pruned.
        needed = _find_actionable_conflicts(live)
    if not needed <= due_again <= due:
        _fail("I3", f"a replay of the log of {controller.name} finds other conflicts due")
