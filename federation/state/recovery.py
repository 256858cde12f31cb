"""Decides what a controller must not do because it may be missing its own writes.

Invariant: a controller takes no irreversible decision that a write from before a restore could contradict, as long as
a peer may still return that write. For example, a restored region does not give a zone a new key, because its parent
may be about to return the zone's revocation.

`RecoveryStatus` is the only place that answers this question. The phase is derived from the log, so all replicas agree
on it. `controller.fleet.recovery` writes the records that lead from one phase to the next.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto

from federation.errors import InRecoveryMode
from federation.events.aspects import LOG_ROLLED_BACK
from federation.events.codec import Write
from federation.events.identifiers import Identity, Key, Lane
from federation.events.incarnations import FIRST_INCARNATION, get_generation_end, is_restored, is_valid_incarnation
from federation.rules.authority import AuthorityTable, has_or_awaits_controller
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import LogRolledBack

PREVIEW_COMMAND = "souverixctl federation confirm-membership --dry-run"


class Phase(Enum):
    """How far a controller has recovered. A restore, a detected rollback and a fork repair all start a recovery."""

    #: The controller is not known to have lost anything.
    INTACT = auto()
    #: A root without known children awaits a confirmation of its membership. No known peer can return anything.
    LONE_ROOT_UNCONFIRMED = auto()
    #: A root with children awaits a confirmation. Users know this phase as recovery mode.
    ROOT_UNCONFIRMED = auto()
    #: A controller without known children catches up with its parent, unless its membership is confirmed first.
    LEAF_CATCHING_UP = auto()
    #: A controller with children does the same. Users also know this phase as recovery mode.
    REGION_CATCHING_UP = auto()
    #: The recovery has ended, or the controller was rebuilt. Writes that had reached no peer stay lost.
    RECOVERED = auto()


class Action(Enum):
    """Something that a lost write could make wrong. Each value completes the sentence "The controller cannot ..."."""

    RECONCILE = "expire anything, or send nodes their desired state"
    ASSUME_COMPLETE_LOG = "conclude that something did not happen because the log lacks it"
    GRANT_WITHOUT_PROOF = "grant access without the restore proof"
    CREATE_DOMAIN = "create domains"
    RETIRE_OWN_KEY = "retire its previous signing key"
    ACCEPT_PRUNED_HISTORY = "accept pruned history from a child"
    ADMIT_CONTROLLER = "admit controllers"
    GRANT_SIGNING_KEY = "grant a signing key"
    CHANGE_OWN_KEY = "change its signing key"
    SIGN_CHILD_CA = "sign a child's CA"
    SHARE_ENCRYPTION_KEYS = "share secret encryption keys"
    ACCEPT_CIPHERTEXT = "accept new domain secrets"
    MOVE_DOMAIN = "continue a domain move"
    END_REVOKED_STREAMS = "decide which events of a revoked controller are valid"
    SET_CHILD_TARGET = "tell a restored child how far it must catch up"
    END_INHERITED_HOLDS = "tell a child that an upstream backlog is complete"


_AFTER_ANY_LOSS = frozenset({Action.ASSUME_COMPLETE_LOG})
_UNTIL_RECOVERED = _AFTER_ANY_LOSS | {Action.GRANT_WITHOUT_PROOF}
_WHILE_PEERS_RETURN_EVENTS = _UNTIL_RECOVERED | {Action.CREATE_DOMAIN, Action.RETIRE_OWN_KEY}
_WHILE_MEMBERS_ARE_IN_DOUBT = _WHILE_PEERS_RETURN_EVENTS | {
    Action.ADMIT_CONTROLLER,
    Action.GRANT_SIGNING_KEY,
    Action.CHANGE_OWN_KEY,
    Action.SIGN_CHILD_CA,
    Action.SHARE_ENCRYPTION_KEYS,
    Action.ACCEPT_CIPHERTEXT,
    Action.MOVE_DOMAIN,
    Action.END_REVOKED_STREAMS,
    Action.SET_CHILD_TARGET,
    Action.END_INHERITED_HOLDS,
}

FORBIDDEN_BY_PHASE: Mapping[Phase, frozenset[Action]] = {
    Phase.INTACT: frozenset(),
    Phase.LONE_ROOT_UNCONFIRMED: _UNTIL_RECOVERED,
    Phase.ROOT_UNCONFIRMED: _WHILE_MEMBERS_ARE_IN_DOUBT,
    Phase.LEAF_CATCHING_UP: _WHILE_PEERS_RETURN_EVENTS | {Action.ACCEPT_PRUNED_HISTORY},
    Phase.REGION_CATCHING_UP: _WHILE_MEMBERS_ARE_IN_DOUBT | {Action.ACCEPT_PRUNED_HISTORY},
    Phase.RECOVERED: _AFTER_ANY_LOSS,
}

#: A disk rollback leaves no trace in the log, so these actions wait for the parent after a start, in every phase.
FORBIDDEN_AT_START = frozenset({Action.RECONCILE})


class RecoveryStatus:
    """The recovery status of the controller that owns `state`, and writes as `identity`.

    `has_waited_for_parent` returns whether the wait after a start is over (see `controller.replica.recovery`). It is
    called only for the actions that wait, because the first call starts its timeout.
    """

    def __init__(
        self, state: FederationState, identity: Identity, has_waited_for_parent: Callable[[], bool] = lambda: True
    ) -> None:
        self._state = state
        self._identity = identity
        self._has_waited_for_parent = has_waited_for_parent

    @property
    def phase(self) -> Phase:
        """The phase according to the committed state."""
        tree, identity = self._state.authority, self._identity
        if not self._is_unfinished():
            return Phase.INTACT if identity.incarnation == FIRST_INCARNATION else Phase.RECOVERED
        has_children = may_have_children(tree, identity.domain)
        if tree.get_path(identity.domain) == (identity.domain,):
            return Phase.ROOT_UNCONFIRMED if has_children else Phase.LONE_ROOT_UNCONFIRMED
        return Phase.REGION_CATCHING_UP if has_children else Phase.LEAF_CATCHING_UP

    @property
    def is_recovery_mode(self) -> bool:
        """Whether the phase is shown to users as recovery mode. Decisions use `forbids` instead."""
        return self.phase in (Phase.ROOT_UNCONFIRMED, Phase.REGION_CATCHING_UP)

    def forbids(self, action: Action) -> bool:
        """Returns whether the controller must not take `action` now."""
        if action in FORBIDDEN_AT_START:
            return not self._has_waited_for_parent()
        return action in FORBIDDEN_BY_PHASE[self.phase]

    def require(self, action: Action) -> None:
        """Raises `InRecoveryMode` if the controller must not take `action` now."""
        if self.forbids(action):
            raise recovery_mode_error(self._identity.controller, action)

    def forbids_ending_streams(self, controller: str) -> bool:
        """Returns whether a revocation of `controller` must be deferred (see `federation.writes.deferred_revocations`).

        The recovery can end before the streams of a controller that was revoked during it are complete.
        """
        return self.forbids(Action.END_REVOKED_STREAMS) or any(
            (revocation.deferred_by, revocation.controller) == (self._identity.controller, controller)
            for revocation in self._state.validity.restrictions.list_deferred()
        )

    def _is_unfinished(self) -> bool:
        state, controller, domain = self._state, self._identity.controller, self._identity.domain
        last_restore = find_last_restore(state, self._identity)
        writes = state.siblings(rollback_record_key(domain, controller))
        if not (last_restore or writes) or state.authority.get_path(domain) is None:
            return False
        records = (write.body() for write in writes if is_valid_restore_record(write, controller))
        latest = max(records, key=lambda record: record.incarnation, default=None)
        if latest is None or latest.incarnation < last_restore:
            return bool(last_restore)
        # A retired controller cannot write the record that would end its recovery.
        return not latest.HasField("end_time") and domain in state.authority.records


def recovery_mode_error(controller: str, action: Action) -> InRecoveryMode:
    """Returns the error for an action that `controller` does not take in recovery mode."""
    return InRecoveryMode(
        f"{controller} is in recovery mode after a restore and cannot {action.value}",
        controller=controller,
        next_step=f"review and confirm the membership on {controller}: {PREVIEW_COMMAND}",
    )


def may_have_children(tree: AuthorityTable, domain: str) -> bool:
    """Returns whether a descendant of `domain` has a controller, or awaits one whose join a restore may have lost."""
    return any(
        has_or_awaits_controller(record) and record.domain != domain and tree.is_within(record.domain, domain)
        for records in (tree.records, tree.retired)
        for record in records.values()
    )


def rollback_record_key(domain: str, controller: str) -> Key[LogRolledBack]:
    """Returns the state key of a controller's rollback record."""
    return Key(domain, f"controllers/{controller}", LOG_ROLLED_BACK)


def is_valid_restore_record(write: Write[LogRolledBack], controller: str) -> bool:
    """Returns whether `controller` wrote a restore record, and claims no incarnation of a later key generation."""
    incarnation = write.body().incarnation
    return (
        # A parent copies the incarnation into its own records, so it must not accept an arbitrary string.
        (not incarnation or is_valid_incarnation(incarnation))
        and write.origin.controller == controller
        and incarnation <= get_generation_end(write.origin.incarnation)
    )


def find_last_restore(state: FederationState, identity: Identity) -> str:
    """Returns the latest incarnation that was started by a restore and may have no valid record, or ""."""
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(identity.controller)
    if identity.incarnation > revoked_incarnation and is_restored(identity.incarnation):
        return identity.incarnation
    if not revoked_incarnation or identity.incarnation <= revoked_incarnation:
        return ""
    # A revocation invalidates any restore record that the parent had not received, but recovery mode must continue.
    invalidated_incarnations = (
        stream.origin.incarnation
        for stream, stream_state in state.own_streams().items()
        if stream.domain == identity.domain
        and stream.lane in (Lane.CONTROL, LOG_ROLLED_BACK.lane)
        and not stream_state.applied
    )
    return max(filter(is_restored, invalidated_incarnations), default="")
