"""The admission step that records policy revisions."""

from controller.fleet.revisions.edits import describe_unstaged_hold
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.revisions.merges import draft_edit
from controller.fleet.state_view import get_resource_name
from controller.rpc.admission.change import RecordChange
from federation.errors import ManualChangeProtected
from federation.events.aspects import POLICY_HISTORY
from federation.events.identifiers import Key
from souverix.v1 import policy_pb2


def history_before(change: RecordChange[policy_pb2.PolicySpec]) -> PolicyHistory:
    """Returns the policy's history as it was before the change."""
    return read_policy_history(change.before, change.key.domain, change.key.subject.partition("/")[2])


def check_pause(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Raises `ManualChangeProtected` if an edit would lift a user's pause by removing the strategy."""
    if change.new is not None and (problem := describe_unstaged_hold(history_before(change), change.new)):
        raise ManualChangeProtected(problem, subject=get_resource_name(*change.key[:2]))


def record_revision(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Records a policy edit as a new revision, unless the request has already updated the revision history.

    This must be the last admission step, because writes drafted by a step are visible in `change.before`.
    """
    history_key = Key(*change.key[:2], POLICY_HISTORY)
    if change.before.siblings(history_key) == change.after.siblings(history_key):
        draft_edit(
            change.before,
            change.context.write,
            history_before(change),
            change.new,
            author=change.caller.principal,
            now_ms=change.after.wall_ms,
        )
