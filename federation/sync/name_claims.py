"""Finds the ids of domains and controllers that a peer's runs claim, and declines the claims that come second.

The order of arrival at the nearest common ancestor decides. Timestamps do not, because their writer chooses them. The
decision is made before a run is stored, so a log holds one meaning of each id. `federation.state.names` has the facts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from federation.events.aspects import AUTHORITY, EXISTENCE, KEY_GRANT, NAME_COLLISION
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId, is_valid_id
from federation.state.names import COLLECTION, collision_key, is_declined
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt
from federation.writes.run_verification import RunVerification, decoded
from souverix.internal.v1 import event_pb2, facts_pb2

#: Facts that name the controller of a domain.
_CLAIMING_ASPECTS = frozenset({AUTHORITY, KEY_GRANT})


def receive_on_link(
    proposal: Proposal,
    scope: LinkScope,
    run: event_pb2.Run,
    verification: RunVerification | None = None,
) -> Receipt:
    """Like `Proposal.receive`, for a run from a link or a bundle. Declines it if it is of a domain that has lost a
    name, and records a new clash. Declines all runs of a retired child.
    """
    stream, state = stream_from_message(run.stream), proposal.state
    if scope.is_retired or (stream not in state.streams and not _has_valid_ids(stream)):
        return Receipt.DECLINED
    if stream.domain == scope.link or stream.domain in scope.above:
        return proposal.receive(scope.peer, run, verification)
    if _is_recorded(proposal, scope, stream.domain):
        return Receipt.DECLINED
    claims = _claims_in(state, stream, run, verification)
    clash = _clash_of(proposal, scope, stream, claims)
    if clash is not None and state.authority.path_of(scope.link) and not proposal.signing_blocked:
        clash.time.FromMilliseconds(proposal.wall_ms)
        key = collision_key(scope.link, f"domains/{stream.domain}")
        proposal.write(*key, clash, principal=f"controller:{state.controller}")
    if clash is not None or is_declined(state, scope.link, stream.domain):
        return Receipt.DECLINED
    if claims:
        # The claims of another peer must be checked with these in effect.
        proposal.close()
    return proposal.receive(scope.peer, run, verification)


def _has_valid_ids(stream: StreamId) -> bool:
    """Ids travel in every comparison. Those of any length could make its frames too large, on all links above."""
    return is_valid_id(stream.domain) and is_valid_id(stream.origin.controller)


def _is_recorded(proposal: Proposal, scope: LinkScope, domain: str) -> bool:
    return bool(proposal.siblings(collision_key(scope.link, f"domains/{domain}")))


def _claims_in(
    state: FederationState,
    stream: StreamId,
    run: event_pb2.Run,
    verification: RunVerification | None,
) -> list[Write]:
    if stream.lane is not Lane.CONTROL:
        return []
    writes = verification.writes if verification is not None else None
    if writes is None:
        writes = decoded(stream, run, run.events[:], state.decoder) or []
    return [write for write in writes if write is not None and write.aspect in _CLAIMING_ASPECTS]


def _clash_of(
    proposal: Proposal, scope: LinkScope, stream: StreamId, claims: Sequence[Write]
) -> facts_pb2.NameCollision | None:
    """Returns the clash that a run shows, or None."""
    state, domain = proposal.state, stream.domain
    if scope.is_foreign(domain):
        return facts_pb2.NameCollision()
    parent = _parent_declared_by(claims[0]) if claims else ""
    if parent:
        if any(known != parent for known in _parents_of(state, domain)):
            return facts_pb2.NameCollision()
        is_below_declined = _is_recorded(proposal, scope, parent) or not scope.may_hold(parent)
        if is_below_declined and state.authority.record_of(domain) is None:
            return facts_pb2.NameCollision(declined_parent=parent)
    if scope.peer_role is PeerRole.CHILD:
        for claim in claims:
            if serves_another(state, controller := claim.body().controller, domain):
                return facts_pb2.NameCollision(controller=controller)
    return None


def _parent_declared_by(write: Write | None) -> str:
    """Returns the parent in an authority record that begins a stream, or an empty string for another event."""
    is_first_record = write is not None and (write.sequence, write.aspect) == (1, AUTHORITY)
    return write.body_as(AUTHORITY).parent if write is not None and is_first_record else ""


def _parents_of(state: FederationState, domain: str) -> Iterator[str]:
    """Yields the parent of a domain: that of its record, or else those of the declarations that wait here."""
    record = state.authority.record_of(domain)
    if record is not None:
        yield record.parent
        return
    for stream in state.blocked:
        waiting = state.streams[stream].waiting if stream.domain == domain else None
        if waiting and (parent := _parent_declared_by(waiting[0].writes[0])):
            yield parent


def serves_another(state: FederationState, controller: str, domain: str) -> bool:
    """Tells whether the id of a controller belongs to other domains than this one."""
    served = set(state.keys.domains_of(controller))
    if controller and (named_by := state.authority.domain_served_by(controller)):
        served.add(named_by)
    return bool(served) and domain not in served


def withdrawals_due(
    state: FederationState, own_domain: str
) -> list[tuple[Key, facts_pb2.NameCollision]]:
    """Returns the facts with which a controller tells its parent that a declined domain is deleted or retired.

    The deletion itself is in a declined stream, so the parent never sees it.
    """
    due = []
    for subject in state.subjects_of(own_domain, COLLECTION):
        key = Key(own_domain, subject, NAME_COLLISION)
        _, _, lost = subject.partition("/")
        kind, _, domain = lost.partition("/")
        write = state.winner(key)
        if kind != "domains" or write is None:
            continue
        existence = state.winner(Key(domain, lost, EXISTENCE))
        is_gone = (
            existence is None or not existence.body().exists or domain in state.authority.retired
        )
        clash: facts_pb2.NameCollision = write.body()
        if clash.given_up != is_gone and not clash.declined_parent:
            clash.given_up = is_gone
            due.append((key, clash))
    return due


def give_up(proposal: Proposal) -> None:
    """Drafts the facts of `withdrawals_due`, as many as fit."""
    me = proposal.identity
    for key, clash in withdrawals_due(proposal.state, me.domain):
        proposal.write(*key, clash, principal=f"controller:{me.controller}")
        if proposal.full:
            return
