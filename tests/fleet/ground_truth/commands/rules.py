"""Compares the claims of all controllers during a history with what really ran.

The checks follow the rules of delivery in docs/reference/commands.md, and share no logic with the product. They run
after the history, because a claim such as EXPIRED is also about the future.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import combinations, pairwise

from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.ground_truth.commands.truth import (
    HOMES,
    LONG_TTL_S,
    PAIR,
    ROOT,
    CommandTruth,
    Fault,
    Kind,
    Request,
    Start,
)
from tests.fleet.ground_truth.commands.views import Claim, View
from tests.fleet.scripts import Ending

#: How long a controller and a connected agent may take to start or stop a script. The network has no latency.
REACTION_S = 1.0

#: The states that promise that a command never ran and never will.
NEVER_RAN = ("EXPIRED", "REJECTED")


class RuleChecker:
    """Checks a finished history. Every check raises `FalseClaim`, whose message starts with the rule's name."""

    def __init__(self, truth: CommandTruth, views: Sequence[View]) -> None:
        self._truth, self._views = truth, views

    def check_safety(self) -> None:
        """Checks everything that must hold at all times."""
        for request in self._truth.requests.values():
            for node in request.nodes:
                starts = self._truth.list_starts(request, node)
                self._check_starts(request, starts)
                self._check_repeats(request, starts)
                self._check_reason_remains(request, node, starts)
                self._check_never_ran(request, node, starts)
                self._check_cancellation(request, node, starts)
                self._check_not_blocked(request, node, starts)
                for view, claim in self._iter_claims(request, node):
                    self._check_claim(request, view, claim, starts)
        changes = [start for start in self._truth.starts if start.request.changes_node]
        for earlier, later in combinations(changes, 2):
            self._check_overlap(earlier, later)
            self._check_order(earlier, later)

    def check_liveness(self) -> None:
        """Checks the last views, which are those of a fleet at rest."""
        for view in {view.observer: view for view in self._views}.values():
            for claim in view.list_claims():
                _require(not claim.is_open, f"at rest: {_describe(view, claim)}", claim.delivery)
                self._check_result_arrived(view, claim)
        for request in self._truth.requests.values():
            for node in request.nodes:
                if self._must_run(request, node):
                    self._check_has_run(request, node)

    # Rule 1: the state says what happened.

    def _check_never_ran(self, request: Request, node: str, starts: list[Start]) -> None:
        """A run needs a command of which no controller ever said that it never ran."""
        claims = list(self._iter_claims(request, node))
        denials = {claim.command.id: (view, claim) for view, claim in claims[::-1] if _denies_run(request, claim)}
        if starts and denials and all(claim.command.id in denials for _, claim in claims):
            view, claim = next(iter(denials.values()))
            raise FalseClaim(f"never ran: {_describe(view, claim)}, but the truth is {starts[0]}\n{claim.delivery}")

    def _check_claim(self, request: Request, view: View, claim: Claim, starts: list[Start]) -> None:
        ended = [start for start in starts if start.end_s <= view.time_s]
        running = [start for start in starts if start.run.start_s <= view.time_s < start.end_s]
        what = f"{_describe(view, claim)}, but the truth is {[str(start) for start in starts]}"
        _require(self._is_state_justified(request, view, claim, ended), f"state: {what}", claim.delivery)
        if claim.delivery.HasField("script_result"):
            _require(any(_has_result(start, claim) for start in ended), f"result: {what}", claim.delivery)
        if running and not self._is_restored(HOMES[claim.node], request.issue_s, view.time_s):
            # A controller can still know only the result from before a revert, and upstream news can be late.
            is_stale = ended and self._truth.has_fault(Fault.AMNESIA, claim.node, ended[0].end_s, view.time_s)
            is_late = claim.state == "PENDING" and view.observer != HOMES[claim.node]
            is_alone = len(view.get_claims(claim.label, claim.node)) == 1
            is_excused = is_stale or is_late or not is_alone
            _require(claim.state == "DISPATCHED" or bool(is_excused), f"running: {what}", claim.delivery)

    def _is_state_justified(self, request: Request, view: View, claim: Claim, ended: list[Start]) -> bool:
        truth, node = self._truth, claim.node
        match claim.state:
            case "SUCCEEDED" if request.kind is Kind.PING:
                return request.label in str(claim.delivery.output)
            case "SUCCEEDED":
                return any(start.has_succeeded for start in ended)
            case "FAILED":
                return any(not start.has_succeeded for start in ended) or self._is_restart_disturbed(request, node)
            case "CANCELLED":
                may_withdraw = request.is_job or self._is_restart_disturbed(request, node)
                return request.cancel_s <= view.time_s or (may_withdraw and claim.delivery.reason == "WITHDRAWN")
            case "EXPIRED":
                has_expired = request.issue_s + min(request.ttl_s, request.node_timeout_s) <= view.time_s
                return has_expired and not self._is_declared_upstream(request, view, claim)
            case "REJECTED":
                # Neither a renewal nor a first enrollment is a reason. A lost at-most-once command is not resent.
                return (
                    request.kind is Kind.DISGUISED_CHANGE
                    or truth.has_fault(Fault.REVOCATION, request.user, before_s=view.time_s)
                    or truth.has_fault(Fault.KEY_RESET, node, request.issue_s, view.time_s)
                    or node in request.mistaken_nodes
                    or (claim.delivery.reason == "NOT_STARTED" and self._may_be_lost(request, node))
                )
        return True

    def _is_declared_upstream(self, request: Request, view: View, claim: Claim) -> bool:
        """Returns whether the node's own controller, which has forgotten nothing, disagrees with a claim."""
        home = HOMES[claim.node]
        return not self._is_restored(home, request.issue_s, view.time_s) and any(
            all(own.state != claim.state for own in other.get_claims(claim.label, claim.node))
            for other in self._views
            if (other.observer, other.time_s) == (home, view.time_s)
        )

    # Rule 2: a command starts on a connection, within its lifetime, and is repeated at most once.

    def _check_starts(self, request: Request, starts: list[Start]) -> None:
        for start in starts:
            # The updater service performs a restart, and needs no connection once the agent has started the command.
            if request.kind is not Kind.RESTART:
                _require(start.was_connected, f"offline start: {start}")
                _require(start.run.start_s <= request.expire_s, f"late start: {start}, after {request.expire_s:.2f}")
            _require(request.kind is not Kind.DISGUISED_CHANGE, f"disguised change: {start}")

    def _check_repeats(self, request: Request, starts: list[Start]) -> None:
        listed = [str(start) for start in starts]
        _require(len(starts) <= 1 or not request.is_at_most_once, f"repeated: at-most-once {listed}")
        for first, second in pairwise(starts):
            is_unfinished = first.was_interrupted or self._is_restart_disturbed(request, first.run.node)
            _require(is_unfinished or self._may_have_forgotten(first, second), f"repeated: finished {listed}")
        for first, third in zip(starts, starts[2:], strict=False):
            _require(self._may_have_forgotten(first, third), f"repeated: more than once {listed}")

    def _may_have_forgotten(self, first: Start, second: Start) -> bool:
        """Returns whether the record that prevents a repeat was lost. A job's record is its step, at the controller."""
        node, period_s = first.run.node, (first.run.start_s, second.run.start_s)
        is_step_lost = first.request.is_job and self._is_restored(HOMES[node], *period_s)
        return is_step_lost or self._truth.has_fault(Fault.AMNESIA, node, *period_s)

    # Rule 3: changes start one at a time and oldest first, and delay nothing else.

    def _check_overlap(self, earlier: Start, later: Start) -> None:
        if earlier.end_s <= later.run.start_s:
            return
        nodes = {earlier.run.node, later.run.node}
        _require(len(nodes) > 1, f"overlap: {earlier} and {later}")
        _require(nodes != set(PAIR), f"permit: {earlier} and {later}")

    def _check_order(self, earlier: Start, later: Start) -> None:
        """`later` must not be an older command that the controller knew of, and that was no more restricted."""
        older, newer, node = later.request, earlier.request, later.run.node
        labels = list(self._truth.requests)
        if node != earlier.run.node or labels.index(older.label) >= labels.index(newer.label):
            return
        # A job also waits for its waves and its budget.
        if older.is_job or (newer.is_emergency and not older.is_emergency):
            return
        # A command that had finished was not waiting. `_check_repeats` decides whether it may run again.
        older_starts = self._truth.list_starts(older, node)
        if any(not start.was_interrupted and start.end_s <= earlier.run.start_s for start in older_starts):
            return
        view = self._find_home_view(node, earlier.run.start_s)
        # After a restore, only the controller's own answer shows that it still has the older command.
        may_be_lost = self._is_restored(older.origin, older.issue_s, earlier.run.start_s)
        has_arrived = older.origin in (newer.origin, HOMES[node]) and not may_be_lost
        was_known = has_arrived or (view and view.get_claims(older.label, node))
        _require(not was_known, f"order: {earlier} has overtaken {later}")

    def _check_not_blocked(self, request: Request, node: str, starts: list[Start]) -> None:
        """A command starts at once if nothing that may delay it is in its way."""
        before, after = (self._find_home_view(node, request.issue_s + delay_s) for delay_s in (0, 2 * REACTION_S))
        if request.is_job or request.origin != HOMES[node] or not (before and after):
            return
        is_calm = before.time_s > request.issue_s - REACTION_S and after.time_s >= request.issue_s + REACTION_S
        is_linked = node in before.linked_nodes & after.linked_nodes
        if not (is_calm and is_linked and self._is_unhindered(request, after, node)):
            return
        has_started = any(start.run.start_s <= after.time_s for start in starts)
        is_answered = any(claim.state == "SUCCEEDED" for claim in after.get_claims(request.label, node))
        _require(has_started or is_answered, f"blocked: {request.label} waits on {node} at {after.time_s:.2f}")

    def _is_unhindered(self, request: Request, view: View, node: str) -> bool:
        """Returns whether no rule lets a node's controller delay or reject a request, given the open deliveries."""
        truth = self._truth
        if request.cancel_s <= view.time_s or truth.has_fault(Fault.REVOCATION, request.user, before_s=view.time_s):
            return False
        others = [
            (truth.requests[claim.label], claim)
            for claim in view.list_claims()
            if claim.node == node and claim.is_open and claim.label != request.label
        ]
        match request.kind:
            case Kind.PING:
                return True
            case Kind.INSPECT:
                # The concurrency is bounded, but a single slow script blocks no other.
                return sum(other.kind in (Kind.INSPECT, Kind.DISGUISED_CHANGE) for other, _ in others) < 2
            case Kind.CHANGE if node not in PAIR:
                if not request.is_emergency and truth.has_fault(Fault.RESTRICTION, HOMES[node], before_s=view.time_s):
                    return False
                is_idle = not any(
                    start.request.changes_node and start.run.node == node and start.end_s >= request.issue_s
                    for start in truth.starts
                    if start.run.start_s <= view.time_s and start.request is not request
                )
                return is_idle and all(
                    claim.state == "PENDING" and request.is_emergency and not other.is_emergency
                    for other, claim in others
                    if other.changes_node
                )
        return False

    # Rule 4: cancelling stops a script.

    def _check_cancellation(self, request: Request, node: str, starts: list[Start]) -> None:
        home = HOMES[node]
        for view, claim in self._iter_claims(request, node):
            if view.observer != home or not claim.command.cancel_requested or request.kind is Kind.RESTART:
                continue
            for start in starts:
                if not self._is_restored(home, view.time_s, start.run.start_s):
                    _require(start.run.start_s <= view.time_s, f"cancelled: {start} began after {view.time_s:.2f}")
                if node in view.linked_nodes and start.run.start_s <= view.time_s:
                    _require(start.end_s <= view.time_s + REACTION_S, f"cancelled: {start} outlived {view.time_s:.2f}")
        for start in starts:
            _require(start.run.ending is not Ending.CANCELLED or request.cancel_s <= start.end_s, f"stopped: {start}")

    # Rule 5: a queued command does not outlive its reason.

    def _check_reason_remains(self, request: Request, node: str, starts: list[Start]) -> None:
        truth, home = self._truth, HOMES[node]
        for start in starts:
            for reset_s in truth.faults[Fault.NEW_KEY, node]:
                is_replaced = request.issue_s < reset_s < start.run.start_s
                is_lost = self._is_restored(home, reset_s, start.run.start_s)
                _require(not is_replaced or is_lost, f"replaced key: {start}, after the reset at {reset_s:.2f}")
            if (revoked_s := self._find_revocation_before_dispatch(request, node)) < start.run.start_s:
                is_lost = any(self._is_restored(domain, revoked_s, start.run.start_s) for domain in (ROOT, home))
                _require(is_lost, f"revoked issuer: {start}, although {request.user} was revoked by {revoked_s:.2f}")

    def _find_revocation_before_dispatch(self, request: Request, node: str) -> float:
        """Returns since when a command's controller cannot have sent it without knowing of its issuer's revocation."""
        for view in self._views:
            if view.observer != HOMES[node] or view.time_s < request.issue_s:
                continue
            claims = view.get_claims(request.label, node)
            if request.user in view.revoked_users and all(claim.state == "PENDING" for claim in claims):
                return view.time_s
            # Every sync and bundle from now on has both the command and the revocation.
            is_revoked = self._truth.has_fault(Fault.REVOCATION, request.user, before_s=view.time_s)
            if is_revoked and request.origin == ROOT and not (claims or request.is_job):
                return min(self._truth.faults[Fault.REVOCATION, request.user])
        return math.inf

    # A fleet at rest.

    def _check_result_arrived(self, view: View, claim: Claim) -> None:
        """The outcome of the last run must be known, unless a disk that had it was lost."""
        truth, request = self._truth, self._truth.requests[claim.label]
        starts = truth.list_starts(request, claim.node)
        if not starts or len(view.get_claims(claim.label, claim.node)) > 1:
            return
        first_s, last = starts[0].run.start_s, starts[-1]
        if truth.has_fault(Fault.AMNESIA, claim.node, first_s) or self._is_restored(HOMES[claim.node], first_s):
            return
        what = f"at rest: {_describe(view, claim)}, but the truth is {last}"
        if request.kind is Kind.RESTART:
            _require(
                claim.state == "SUCCEEDED" or self._is_restart_disturbed(request, claim.node), what, claim.delivery
            )
        elif not last.was_interrupted:
            _require(_has_result(last, claim), what, claim.delivery)
        elif len(starts) > 1 and request.cancel_s > view.time_s:
            is_explained = claim.state == "FAILED" and "interrupt" in str(claim.delivery).lower()
            _require(is_explained, what, claim.delivery)

    def _must_run(self, request: Request, node: str) -> bool:
        """Returns whether nothing excuses a node from running a request."""
        truth, since_s = self._truth, request.issue_s
        # A job waits for its canary, so a problem on one node can stop it on the others.
        nodes = request.nodes if request.is_job else (node,)
        other_starts = (start for other in nodes if other != node for start in truth.list_starts(request, other))
        return not (
            min(request.ttl_s, request.node_timeout_s) < LONG_TTL_S
            or any(name in request.mistaken_nodes for name in nodes)
            or not all(start.has_succeeded for start in other_starts)
            or request.kind is Kind.DISGUISED_CHANGE
            or request.cancel_s < math.inf
            or self._is_restart_disturbed(request, node)
            or truth.has_fault(Fault.REVOCATION, request.user)
            or any(
                truth.has_fault(fault, name, since_s) for fault in (Fault.AMNESIA, Fault.KEY_RESET) for name in nodes
            )
            or any(self._is_restored(domain, since_s) for domain in (request.origin, *(HOMES[name] for name in nodes)))
            or self._may_be_lost(request, node)
        )

    def _check_has_run(self, request: Request, node: str) -> None:
        starts = self._truth.list_starts(request, node)
        if request.kind is Kind.PING:
            has_run = any(claim.state == "SUCCEEDED" for _, claim in self._iter_claims(request, node))
        else:
            # A job withdraws the repeat if the node may no longer be changed.
            attempt_count = 1 if request.is_at_most_once or request.is_job else 2
            has_run = any(not start.was_interrupted for start in starts) or len(starts) >= attempt_count
        _require(has_run, f"at rest: {request.label} has not run on {node}: {[str(start) for start in starts]}")

    # Lookups.

    def _iter_claims(self, request: Request, node: str) -> Iterator[tuple[View, Claim]]:
        return ((view, claim) for view in self._views for claim in view.get_claims(request.label, node))

    def _find_home_view(self, node: str, time_s: float) -> View | None:
        """Returns the latest view that a node's controller gave before a time."""
        views = (view for view in reversed(self._views) if view.observer == HOMES[node] and view.time_s < time_s)
        return next(views, None)

    def _may_be_lost(self, request: Request, node: str) -> bool:
        """Returns whether the only attempt of an at-most-once command may have been sent in vain.

        An agent whose state was reverted closes its first connection. After a restore, the controller can send a change
        while another is running, and the agent then holds it back.
        """
        is_unreliable = any(self._truth.has_fault(fault, node) for fault in (Fault.LOSS, Fault.AMNESIA))
        return request.is_at_most_once and (is_unreliable or self._is_restored(HOMES[node], -math.inf))

    def _is_restart_disturbed(self, request: Request, node: str) -> bool:
        """Returns whether a restart may have been interrupted. Its run is only one instant of the command."""
        return request.kind is Kind.RESTART and self._truth.has_fault(Fault.STOP, node, request.issue_s)

    def _is_restored(self, domain: str, after_s: float, before_s: float = math.inf) -> bool:
        return self._truth.has_fault(Fault.RESTORE, domain, after_s, before_s)


def _denies_run(request: Request, claim: Claim) -> bool:
    return claim.state in NEVER_RAN or (request.is_job and claim.delivery.reason == "WITHDRAWN")


def _has_result(start: Start, claim: Claim) -> bool:
    """Returns whether a delivery has the state and the script result of a run."""
    result, ending = claim.delivery.script_result, start.run.ending
    exit_code = result.exit_code if result.HasField("exit_code") else None
    state = "CANCELLED" if ending is Ending.CANCELLED else "SUCCEEDED" if start.has_succeeded else "FAILED"
    return (
        not start.was_interrupted
        and (claim.state, result.stdout) == (state, start.request.label)
        and exit_code == (start.request.behaviour.exit_code if ending is Ending.EXITED else None)
        and result.timed_out == (ending is Ending.TIMED_OUT)
    )


def _describe(view: View, claim: Claim) -> str:
    return f"{claim.label} is {claim.state} on {claim.node} (at {view.observer}, {view.time_s:.2f})"


def _require(is_true: bool, message: str, response: object = "") -> None:
    if not is_true:
        raise FalseClaim(f"{message}\n{response}")
