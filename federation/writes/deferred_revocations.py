"""Completes the revocations that a controller issued in recovery mode.

A revocation voids every event that its author has not received, and a restored author lacks events that are durable
upstream. Such an author therefore revokes in three steps, which work over both sessions and bundles:

1. It writes a *deferred* revocation. This locks the controller out, but does not end its streams. The author now
   accepts that controller's events only from upstream (see `federation.writes.receive`).
2. The author's parent, once it is not in recovery mode itself, lists its own positions in a `RevocationTarget`.
3. When the author has applied those positions, it *cuts* the streams with an ordinary revocation.

An administrator's confirmation of the membership replaces step 2. Each step is derived from the replicated state, so a
new leader or a rebuilt controller continues the procedure.
"""

from collections.abc import Iterator
from copy import deepcopy

from federation.events.aspects import KEY_GRANT, REVOCATION_TARGET, STREAM_REVOKED
from federation.events.codec import Write
from federation.events.identifiers import Identity, Key
from federation.events.incarnations import choose_generation, get_generation, get_generation_end
from federation.events.merge import context_after
from federation.rules.keys import index_stream_ends
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_cut, last_incarnation
from souverix.internal.v1.records_pb2 import KeyGrant, RevocationTarget, StreamRevocation


def list_own_deferred(state: FederationState) -> list[StreamRevocation]:
    """Returns the revocations whose streams this controller has yet to cut."""
    revocations = state.validity.restrictions.list_deferred()
    return [revocation for revocation in revocations if revocation.deferred_by == state.controller]


def iter_due_cuts(state: FederationState, identity: Identity) -> Iterator[StreamRevocation]:
    """Yields this controller's deferred revocations for which it has caught up with its parent.

    The root has no parent, so its revocations are due whenever it is not in recovery mode.
    """
    for revocation in list_own_deferred(state):
        if _list_upstream(state, revocation):
            is_due = _has_reached_target(state, revocation)
        else:
            is_due = not RecoveryStatus(state, identity).forbids(Action.END_REVOKED_STREAMS)
        if is_due:
            yield revocation


def iter_due_extensions(state: FederationState) -> Iterator[StreamRevocation]:
    """Yields revocations for the key grants that this controller had forgotten when it revoked their owners.

    For example, a zone is rebuilt after its region's backup, and the new host is stolen. If the restored region's clock
    is slow, its revocation does not cover the new host's key generation, which its parent then returns.
    """
    restrictions = state.validity.restrictions
    for domain, controller in sorted(restrictions.revoked_after_restore):
        subject = f"controllers/{controller}"
        for write in state.siblings(Key(domain, subject, STREAM_REVOKED)):
            extension = deepcopy(write.body())
            decided_in = min(extension.author_incarnation, write.origin.incarnation)
            forgotten_generations = (
                generation
                for grant in state.siblings(Key(domain, subject, KEY_GRANT))
                if grant.origin.controller == write.origin.controller == state.controller
                and grant.origin.incarnation < decided_in
                and (generation := grant.body().first_incarnation) in state.keys.list_generations(controller)
            )
            latest = max(forgotten_generations, default="")
            if (
                latest > restrictions.revoked_incarnation(controller)
                and (extension.domain, extension.controller) == (domain, controller)
                and state.keys.may_serve(controller, domain)
            ):
                extension.incarnation = get_generation_end(latest)
                extension.known_generation = ""
                yield extension


def write_extension(proposal: Proposal, extension: StreamRevocation) -> None:
    """Extends a revocation, sparing a replacement that has joined since the restore. Raises `SigningKeyNotActive`."""
    state, controller = proposal.state, extension.controller
    revoked = state.validity.restrictions.revoked_incarnation(controller)
    replacements = {
        generation: grant
        for grant in _iter_replacements(state, proposal.identity, extension.domain, controller)
        if revoked < (generation := grant.body().first_incarnation) <= extension.incarnation
    }
    if not extension.deferred_by:
        ends = build_cut(state, extension).streams
        extension.streams.extend(end for end in ends if get_generation(end.incarnation) in replacements)
    _write_follow_up(proposal, extension)
    for grant in replacements.values():
        write_regrant(proposal, grant)


def iter_due_regrants(state: FederationState, identity: Identity) -> Iterator[Write[KeyGrant]]:
    """Yields the replacements that a slow clock has put below a revocation that the restore had removed.

    That revocation predates the replacement, so it cannot be aimed at it. Any other revocation could be.
    """
    restrictions = state.validity.restrictions
    for domain, controller in sorted(restrictions.revoked_after_restore):
        for grant in _iter_replacements(state, identity, domain, controller):
            generation = grant.body().first_incarnation
            is_forgotten = any(
                write.origin.controller == identity.controller
                and write.origin.incarnation < identity.incarnation
                and write.body().incarnation >= generation
                for write in state.siblings(Key(domain, grant.subject, STREAM_REVOKED))
            )
            if is_forgotten and restrictions.count_revocations(controller, generation) == 1:
                yield grant


def write_regrant(proposal: Proposal, original: Write[KeyGrant]) -> None:
    """Grants a replacement's key again, above all known generations. Raises `SigningKeyNotActive`."""
    grant = original.body()
    previous = last_incarnation(proposal.state, grant.controller)
    grant.first_incarnation = choose_generation(previous, proposal.wall_ms, grant.public_key)
    # A forgotten grant must remain a current value until `iter_due_extensions` has seen it.
    context = context_after((original,))
    proposal.write(grant.domain, original.subject, KEY_GRANT, grant, principal=original.principal, context=context)


def _iter_replacements(
    state: FederationState, identity: Identity, domain: str, controller: str
) -> Iterator[Write[KeyGrant]]:
    """Yields a controller's current grant, if it is a replacement that the local incarnation wrote."""
    for write in state.siblings(Key(domain, f"controllers/{controller}", KEY_GRANT)):
        grant = write.body()
        if write.origin == identity.origin and grant.first_incarnation and not grant.replaced_key_ids:
            yield write


def write_cut(proposal: Proposal, revocation: StreamRevocation) -> None:
    """Ends the streams of a deferred revocation, on behalf of its principal. Raises `SigningKeyNotActive`."""
    _write_follow_up(proposal, build_cut(proposal.state, revocation))


def _write_follow_up(proposal: Proposal, revocation: StreamRevocation) -> None:
    """Writes a revocation on behalf of the previous revocation's principal. Raises `SigningKeyNotActive`."""
    key = Key(revocation.domain, f"controllers/{revocation.controller}", STREAM_REVOKED)
    original = proposal.winner(key)
    principal = original.principal if original else f"controller:{proposal.state.controller}"
    proposal.write(*key, revocation, principal=principal)


def iter_due_targets(state: FederationState, identity: Identity) -> Iterator[StreamRevocation]:
    """Yields the children's deferred revocations that need a target from this controller.

    A target is replaced if this controller no longer has its events, because the child could then never reach it.
    """
    for revocation in state.validity.restrictions.list_deferred():
        if _list_upstream(state, revocation)[:1] == (identity.controller,) and not _has_reached_target(
            state, revocation
        ):
            yield revocation


def write_target(proposal: Proposal, revocation: StreamRevocation) -> None:
    """Lists the local positions in the streams of a child's deferred revocation. Raises `SigningKeyNotActive`."""
    state, key = proposal.state, _get_target_key(revocation)
    target = RevocationTarget(streams=build_cut(state, revocation).streams)
    # A value written by the revoked controller could carry an arbitrarily large causal context.
    own_writes = tuple(write for write in state.siblings(key) if write.origin.controller == state.controller)
    principal = f"controller:{state.controller}"
    proposal.write(*key, target, principal=principal, context=context_after(own_writes))


def _list_upstream(state: FederationState, revocation: StreamRevocation) -> tuple[str, ...]:
    """Returns the controllers upstream of a deferred revocation's author, nearest first."""
    return state.authority.list_upstream_controllers(revocation.deferred_by)


def _get_target_key(revocation: StreamRevocation) -> Key[RevocationTarget]:
    name = f"{revocation.deferred_by}.{revocation.controller}.{revocation.incarnation}"
    return Key(revocation.domain, f"revocation-targets/{name}", REVOCATION_TARGET)


def _has_reached_target(state: FederationState, revocation: StreamRevocation) -> bool:
    """Returns whether the author's parent has written a target whose events are all applied here."""
    return any(
        all(
            stream in state.streams and state.streams[stream].applied >= end.last_sequence
            for stream, end in index_stream_ends(revocation.controller, write.body().streams).items()
        )
        for write in state.siblings(_get_target_key(revocation))
        if write.origin.controller in _list_upstream(state, revocation)
    )
