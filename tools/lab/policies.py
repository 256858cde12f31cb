"""Writes policies directly to a proposal, for tests and benchmarks that bypass the API."""

from functools import partial

from controller.fleet.revisions.edits import draft_spec
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.merges import draft_edit
from federation.writes.proposal import Proposal
from souverix.v1.policy_pb2 import PolicySpec


def write_policy(
    proposal: Proposal, owner: str, policy: str, spec: PolicySpec | None, *, principal: str, unconfirmed: bool = False
) -> str:
    """Creates, replaces or deletes a policy without validation, and returns its latest revision ID.

    Args:
        proposal: The commit being drafted.
        owner: The policy's domain.
        policy: The policy ID.
        spec: The new spec, or None to delete the policy.
        principal: The author of the edit.
        unconfirmed: Whether the write is made under autonomy, without the master-of-record.
    """
    write = partial(proposal.write, principal=principal, unconfirmed=unconfirmed)
    history, now_ms = read_policy_history(proposal, owner, policy), proposal.wall_ms
    revision = draft_edit(proposal, write, history, spec, author=principal, now_ms=now_ms)
    draft_spec(proposal, write, history, spec, now_ms)
    return revision
