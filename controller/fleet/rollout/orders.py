"""Orders for a rollout: its target, the authors and approver of its spec, and whether it may continue.

An approval is for one revision, which is the whole spec. So each edit needs a new one.
"""

from __future__ import annotations

import hashlib
from typing import Final

from controller.fleet.facts import Facts
from federation.events.aspects import ROLLOUT
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: Most authors that a revision remembers. Few people edit one rollout between two approvals.
MAX_AUTHORS: Final = 64


def declared(spec: rollout_pb2.RolloutSpec, order: facts_pb2.RolloutOrder) -> str:
    """Returns the id of a rollout's target: its rank and its digest, so that later ids sort higher. Each node gets each
    target once.
    """
    return f"{order.target_time.ToMilliseconds():013}-{target_of(spec)}"


def target_of(spec: rollout_pb2.RolloutSpec) -> str:
    """Returns the digest of what a rollout brings to the nodes."""
    parts = [spec.target.SerializeToString(deterministic=True), spec.undoes.encode()]
    if spec.HasField("action"):
        parts.append(spec.action.SerializeToString(deterministic=True))
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:16]


def strictest_order(facts: Facts, key: Key) -> facts_pb2.RolloutOrder:
    """Returns the order in force for a rollout; empty if there is none. Among concurrent orders the strictest wins, so
    that a stop is never lost.

    Its revision and its rank are those of the spec in force, also if a concurrent edit has won.
    """
    orders: list[facts_pb2.RolloutOrder] = [write.body() for write in facts.siblings(key)]
    order = facts_pb2.RolloutOrder()
    order.CopyFrom(max(orders, key=lambda each: (each.action, each.number), default=order))
    revisions = [each.revision for each in orders]
    spec_write = facts.winner(Key(key.domain, key.subject, ROLLOUT))
    if revisions and spec_write is not None:
        digest = _digest_of(spec_write.body())
        # All that is known of the writer is a role in the rollout's own domain.
        unknown = facts_pb2.RolloutRevision(
            digest=digest, authors=[spec_write.principal], override_domain=key.domain
        )
        matching = (each for each in revisions if each.digest == digest)
        order.revision.CopyFrom(max(matching, key=lambda each: each.is_approved, default=unknown))
    if len(orders) > 1:
        rounds = max(each.round for each in orders), max(each.retry_round for each in orders)
        order.round, order.retry_round = rounds
        edits = [e for e in orders if e.revision.digest == order.revision.digest]
        if edits:
            edit = max(edits, key=lambda each: each.target_time.ToMilliseconds())
            order.target_time.CopyFrom(edit.target_time)
            order.first_rank, contents = edit.first_rank, list(edit.contents)
            order.undone_first_rank = edit.undone_first_rank
            del order.contents[:]
            order.contents.extend(contents)
    return order


def next_revision(
    before: facts_pb2.RolloutRevision,
    spec: rollout_pb2.RolloutSpec,
    author: str,
    override_domain: str,
) -> facts_pb2.RolloutRevision:
    """Returns the revision after an edit. It is not approved."""
    others = [] if before.is_approved else [each for each in before.authors if each != author]
    return facts_pb2.RolloutRevision(
        digest=_digest_of(spec),
        authors=[*others, author][-MAX_AUTHORS:],
        override_domain=override_domain,
    )


def approved(revision: facts_pb2.RolloutRevision, approver: str) -> facts_pb2.RolloutRevision:
    """Returns a revision with the approval of a person."""
    result = facts_pb2.RolloutRevision()
    result.CopyFrom(revision)
    result.is_approved, result.approver = True, approver
    return result


def _digest_of(spec: rollout_pb2.RolloutSpec) -> str:
    return hashlib.sha256(spec.SerializeToString(deterministic=True)).hexdigest()
