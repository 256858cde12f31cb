"""An operator who does only what an attention item asks for. The simulation makes no other repair."""

from collections.abc import Callable, Iterator
from functools import partial

from controller.features.attention.checks.controllers import check_log_rollback, check_recovery_mode, check_revocation
from controller.features.attention.conditions import Condition
from controller.features.attention.probes.grants import (
    INACTIVE_KEY_REASONS,
    check_rejected_grants,
    check_unknown_to_parent,
    is_grant_awaiting_acceptance,
)
from controller.features.attention.probes.local_domain import check_retirement
from controller.features.attention.probes.moves import check_abandoned_sources, check_open_writers, check_progress
from controller.features.attention.probes.streams import check_streams
from controller.features.attention.state_check import CheckContext, DomainCheck
from controller.features.peers.unapplied_batches import OVERRIDABLE_REASONS, find_unapplied_batches
from controller.fleet import recovery
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.attention.signals import FormerDomain, RejectedGrant, RetirementNotice, Signals, UnknownToParent
from controller.sync.pending_grants import check_grant_received, describe_missing_grant, describe_rejected_grant
from federation.events.aspects import BATCH_DECISION, KEY_GRANT, STREAM_REVOKED
from federation.events.codec import stream_from_message
from federation.state.recovery import PREVIEW_COMMAND
from federation.sync.grants import GrantRejected, find_grant_blocker, read_grant, verify_grant
from federation.writes.domains import retire_domain
from federation.writes.moves import MoveTrigger, advance, close_writers, coordinated_moves
from federation.writes.proposal import Proposal
from federation.writes.signing_blocked import is_in_lost_generation
from federation.writes.stream_revocation import build_key_grant, build_planned_grant, decide_revocation
from federation.writes.transfers import authority_key, find_command_to_unblock_grants, plan_transfer
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, controller_pb2
from tests.simulation.backups import Backup
from tests.simulation.bundles import MemoryLedger
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.history import REPAIR
from tests.simulation.observed_state import has_joined
from tests.simulation.replica import Decide
from tests.simulation.simulated_log import SimulatedLog
from tests.simulation.theft.record import THIEF
from tests.simulation.verification import start_state_repairs
from tests.simulation.world import InvariantViolated

PRINCIPAL = "user:operator"

#: Number of actions after which no attention item may ask for another one.
MAX_ACTIONS = 30

#: A time at which the grace period of every attention item has passed.
LATER_MS = 1 << 50

#: What an item asks for, the controller that executes it, and the command.
Action = tuple[str, Controller, Decide]


def follow_attention_items(fleet: Fleet, settle: Callable[[], None]) -> None:
    """Settles the fleet, and takes the next steps of its attention items. Raises `InvariantViolated`."""
    for _ in range(MAX_ACTIONS):
        settle()
        while start_state_repairs(fleet):
            settle()
        action = next(_iter_actions(fleet), None)
        if action is None:
            return
        description, executor, command = action
        fleet.world.trace(f"an operator {description} at {executor.name}")
        fleet.history.figures.operator_actions += 1
        leader_of(executor).submit(command, lambda *_: None)
    raise InvariantViolated("I15", f"an operator {description} again and again")


def _iter_actions(fleet: Fleet) -> Iterator[Action]:
    """Yields the requested actions, upstream first."""
    command: Decide
    # Any other controller in recovery mode leaves it by catching up with its parent, as its attention item says.
    if any(
        PREVIEW_COMMAND in _list_next_steps(check, fleet.root, fleet.root.domain)
        for check in (check_recovery_mode, check_log_rollback)
    ):
        yield "confirms the membership", fleet.root, confirm_membership
    members = [member for member in fleet.members if not member.has_left]
    for controller in members[1:]:
        parent = fleet.controller_of_domain[controller.parent_domain]
        # An air-gapped controller may not know of its revocation, and a restored parent may have forgotten it.
        needs_replacement = any(
            "--replace" in step
            for at in (parent, controller)
            for step in _list_next_steps(check_revocation, at, controller.domain)
        )
        if controller.predecessor and controller.domain not in leader_of(parent).state.authority.records:
            continue  # The parent rejects a replacement token for an unknown domain.
        if leader_of(parent).state.authority.find_awaiting_domain(controller.domain):
            continue  # Only a join can grant the first key.
        if not needs_replacement and find_command_to_unblock_grants(leader_of(controller).state, controller.domain):
            continue  # The item for an inactive key asks for the same transfer as the stream's item.
        if is_in_lost_generation(leader_of(controller).state, leader_of(controller).identity.origin):
            command = partial(rebuild, child=controller)
            yield from _ask_parent(parent, controller.domain, f"rebuilds {controller.name}", command)
        elif needs_replacement or leader_of(controller).proposal().signing_blocked in INACTIVE_KEY_REASONS:
            leader = leader_of(controller)
            if not needs_replacement and is_grant_awaiting_acceptance(
                leader.state, leader.identity.origin, controller.domain
            ):
                yield from _decide_batches(controller, controller.domain)
            command = partial(grant_key, child=controller)
            yield from _ask_parent(parent, controller.domain, f"grants {controller.name} a key", command)
    for controller in members[1:]:
        parent = fleet.controller_of_domain[controller.parent_domain]
        if not has_joined(leader_of(parent).state, controller.domain):
            continue  # The new key travels in a bundle, which a parent cannot export to a forgotten child.
        if not _list_items(check_revocation, parent, parent.domain) and any(
            "change-key" in item.message for item in _list_items(check_revocation, controller, parent.domain)
        ):
            command = partial(grant_key, child=parent)
            yield from _ask_parent(parent, parent.domain, f"changes the key of {parent.name}", command)
    for controller in members:
        state = leader_of(controller).state
        for item in check_streams(state, controller.domain, AttentionLimits(), LATER_MS):
            match item.next_step.split():
                case [_, _, "transfer-authority", domain, "--to", master, *_]:
                    command = partial(_repeat_transfer, domain=domain, master=master)
                    yield from _ask_parent(controller, domain, f"repeats a transfer of {domain}", command)
                case [_, _, "unapplied-batches", _, domain] if "accept them" in item.message:
                    yield from _decide_batches(controller, domain, may_discard="discard them" in item.message)
    for controller in members:
        state = leader_of(controller).state
        for move in coordinated_moves(state):
            if any(check_open_writers(move, LATER_MS)) and fleet.history.forgetful:
                command = partial(close_writers, move=move, writers=list(move.open_writers))
                yield f"closes the move of {move.source}", controller, command
            for item in check_progress(state, move, LATER_MS):
                match item.next_step.split():
                    case [*_, domain, "--cancel"]:
                        command = partial(advance, move=move, trigger=MoveTrigger.CANCEL)
                        yield f"cancels the move of {domain}", controller, command
                    case [_, _, "retire", domain, *_]:
                        yield f"retires {domain}", controller, partial(retire, domain=domain)
    yield from _rebuild_moved_sites(fleet)
    # A dismissed controller cannot catch up with its parent, which leaves only its item's other remedy.
    for controller in fleet.controllers:
        if (
            controller.is_dismissed
            and controller.leader is not None
            and not controller.leader.proposal().signing_blocked
            and PREVIEW_COMMAND in _list_next_steps(check_recovery_mode, controller, controller.domain)
        ):
            yield "confirms the membership", controller, confirm_membership


def _rebuild_moved_sites(fleet: Fleet) -> Iterator[Action]:
    """Rebuilds a site whose host runs a retired or unknown successor. Raises `InvariantViolated` if no item asks."""
    active = leader_of(fleet.root).state.authority.records
    for successor in fleet.controllers:
        if successor.predecessor and successor.domain not in active:
            source = fleet.by_name[successor.predecessor]
            if source.has_left and source.domain in active:
                _require_rebuild_item(source, successor)
            if not fleet.is_retired(successor.domain):
                yield f"stops {successor.name}", fleet.root, partial(_stop, controller=successor)
            if source.has_left:
                yield from _ask_parent(
                    fleet.root, source.domain, f"rebuilds {source.name}", partial(rebuild, child=source)
                )


def _require_rebuild_item(source: Controller, successor: Controller) -> None:
    fleet, advice = source.fleet, f"--child {source.domain} --replace"
    rejected = successor
    while rejected is not fleet.root:
        parent = fleet.controller_of_domain[rejected.parent_domain]
        if rejected.domain not in leader_of(parent).state.authority.records:
            break
        rejected = parent
    # If an ancestor is rejected instead of the site, the item is at the root or at that ancestor.
    root_items = check_abandoned_sources(leader_of(fleet.root).state)
    if rejected is not successor and any(advice in item.next_step for item in root_items):
        return
    if rejected is fleet.root:
        raise InvariantViolated("I15", f"no attention item of {rejected.name} says {advice!r}")
    _require_site_item(rejected, advice)


def has_pending_grant(zone: Controller) -> bool:
    """Returns whether a zone's grant passes `PendingGrants.verify`, so that a `child-unknown` item says to admit it."""
    parent = zone.fleet.controller_of_domain[zone.parent_domain]
    child, state = leader_of(zone), leader_of(parent).state
    grant = child.search(read_grant(child.state, zone.domain, parent.name))
    try:
        return not find_grant_blocker(state, verify_grant(state, parent.domain, grant))
    except GrantRejected:
        return False


def require_rejoin_item(zone: Controller) -> None:
    """Raises `InvariantViolated` unless an item asks a zone that its parent does not know to join again."""
    parent, advice = zone.fleet.controller_of_domain[zone.parent_domain], "join with a new token"
    child, state = leader_of(zone), leader_of(parent).state
    grant = child.search(read_grant(child.state, zone.domain, parent.name))
    if not grant.batches:
        _require_site_item(zone, advice, describe_missing_grant(parent.name))
        return
    try:
        verify_grant(state, parent.domain, grant)
    except GrantRejected as error:
        reason = str(error)
    else:
        raise InvariantViolated("I15", f"{zone.name} has a valid grant, so no attention item says {advice!r}")
    signals = Signals()
    if zone.courier is not None:
        # This is the signal of a bundle import.
        signals.provide(RejectedGrant, lambda: [RejectedGrant(zone.domain, reason)])
    if not any(advice in item.message for item in check_rejected_grants(state, parent.domain, signals, LATER_MS)):
        _require_site_item(zone, advice, describe_rejected_grant(parent.name, reason))


def _require_site_item(site: Controller, advice: str, rejection: str = "rejected") -> None:
    """Raises `InvariantViolated` unless a site that its parent does not accept has an attention item with `advice`."""
    parent = site.fleet.controller_of_domain[site.parent_domain]
    state, signals = leader_of(site).state, Signals()
    if site.predecessor:
        former = FormerDomain(site.fleet.by_name[site.predecessor].domain)
        signals.provide(FormerDomain, lambda: [former])
    # These are the signals of `controller.sync.dialer`.
    if site.courier is not None:
        signals.provide(UnknownToParent, partial(check_grant_received, state, site.domain, parent.name))
    elif not leader_of(parent).state.authority.has_controller(site.domain):
        signals.provide(UnknownToParent, lambda: [UnknownToParent(rejection)])
    else:
        signals.provide(RetirementNotice, lambda: [RetirementNotice("retired")])
    if not any(
        advice in item.message
        for check in (check_unknown_to_parent, check_retirement)
        for item in check(state, site.domain, signals, LATER_MS)
    ):
        raise InvariantViolated("I15", f"no attention item of {site.name} says {advice!r}")


def _stop(proposal: Proposal, controller: Controller) -> None:
    controller.leave()


def rebuild(proposal: Proposal, child: Controller) -> None:
    """Replaces a controller with one that has a new key and an empty log, as `join` with a replacement token does."""
    revocation = decide_revocation(
        proposal.state,
        child.name,
        child.domain,
        REPAIR,
        is_deferred=proposal.recovery.forbids_ending_streams(child.name),
    )
    proposal.write(child.domain, f"controllers/{child.name}", STREAM_REVOKED, revocation, principal=PRINCIPAL)
    grant = grant_key(proposal, child, is_replacement=True)
    empty = Backup(
        SimulatedLog(child.name).copy(), grant.first_incarnation, MemoryLedger().data, len(child.signers) - 1
    )
    child.fleet.backups.replace_disk(child, empty)
    child.has_left = child.is_dismissed = False


def _list_next_steps(check: DomainCheck, at: Controller, domain: str) -> list[str]:
    """Returns the commands that a controller's attention items of one check suggest for a domain."""
    return [item.next_step for item in _list_items(check, at, domain)]


def _list_items(check: DomainCheck, at: Controller, domain: str) -> list[Condition]:
    context = CheckContext(leader_of(at).state, AttentionLimits(), at.domain, LATER_MS, lambda _: 0)
    return list(check.evaluate(context, domain).conditions)


def _decide_batches(at: Controller, domain: str, *, may_discard: bool = False) -> Iterator[Action]:
    """Accepts the events whose key grant was lost or voided, or that a key retirement has missed.

    Discards a forgery only if the parent could not have rejected it. Any other stored forgery must violate I11.
    """
    for unapplied in find_unapplied_batches(leader_of(at).state):
        stream = unapplied.stream
        progress = leader_of(at).state.streams.get(stream_from_message(stream))
        if stream.domain != domain or progress is None or progress.waiting_reason not in OVERRIDABLE_REASONS:
            continue
        if unapplied.chain_hash not in (batch.signature.chain_hash.hex() for batch in progress.waiting):
            continue
        writes = [write for batch in progress.waiting for write in batch.writes if write]
        if may_discard and any(w.raw in at.fleet.history.unverifiable_forgeries for w in writes):
            verb, verdict = "discards", controller_pb2.BATCH_DECISION_DISCARD
        elif all(
            at.fleet.history.wrote((stream_from_message(stream), w.sequence), w.raw)
            and not w.principal.startswith(THIEF)
            for w in writes
        ):
            verb, verdict = "accepts", controller_pb2.BATCH_DECISION_ACCEPT
        else:
            continue  # The operator first confirms who wrote the batch.
        decision = records_pb2.UnappliedBatchDecision(
            controller=stream.controller,
            domain=domain,
            incarnation=stream.incarnation,
            lane=stream.lane,
            first_sequence=unapplied.first_sequence,
            last_sequence=unapplied.last_sequence,
            chain_hash=bytes.fromhex(unapplied.chain_hash),
            decision=verdict,
        )
        command = partial(
            Proposal.write,
            domain=domain,
            subject=unapplied.name.replace("unapplied/", "batches/", 1),
            aspect=BATCH_DECISION,
            body=decision,
            principal=PRINCIPAL,
        )
        writer = at.fleet.by_name[stream.controller]
        yield from _ask_parent(at, writer.domain, f"{verb} {unapplied.name}", command)


def _ask_parent(at: Controller, domain: str, description: str, command: Decide) -> Iterator[Action]:
    """Yields an action for the master-of-record of the parent of `domain`, as `at` knows it."""
    records = leader_of(at).state.authority.records
    if domain in records and (parent := records.get(records[domain].parent)) is not None:
        yield description, at.fleet.by_name[parent.master_of_record], command


def confirm_membership(proposal: Proposal) -> None:
    """Ends recovery mode."""
    recovery.confirm(partial(proposal.write, principal=PRINCIPAL), proposal, replace_key=True)


def grant_key(proposal: Proposal, child: Controller, *, is_replacement: bool = False) -> records_pb2.KeyGrant:
    """Grants a controller a new key. Set `is_replacement` if the same commit revokes the controller."""
    public_key = child.next_signer().public_key
    grant = build_key_grant(
        proposal.state, child.name, child.domain, public_key, proposal.wall_ms, is_replacement=is_replacement
    )
    if not is_replacement and child.find_granted_key(proposal.state):
        grant = build_planned_grant(proposal, child.name, child.domain, public_key)
    proposal.write(child.domain, f"controllers/{child.name}", KEY_GRANT, grant, principal=PRINCIPAL)
    return grant


def retire(proposal: Proposal, domain: str) -> None:
    """Retires a domain."""
    write = partial(proposal.write, principal=PRINCIPAL)
    retire_domain(write, proposal.state, authority_pb2.Retirement(domain=domain, reason=REPAIR))


def _repeat_transfer(proposal: Proposal, domain: str, master: str) -> None:
    state = proposal.state
    record = plan_transfer(state, state.controller, domain, master, force=True, reason="it was lost")
    proposal.write(*authority_key(domain), record, principal=PRINCIPAL)
