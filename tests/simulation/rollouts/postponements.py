"""A history in which users restrict a node while its hook postpones a change.

I47: the change does not start when the hook lets go. I19: it does once the restriction has ended.
"""

from collections.abc import Callable
from functools import partial

from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import MINUTE_MS, ROOT, Policy
from tests.simulation.rollouts.users import strategy
from tests.simulation.world import require

POLICY, TAG, KEY = Policy(ROOT, "postponed"), "postponed", "queue"

#: The values that the node gets, which no other part of a history uses.
FIRST_VALUE, NEXT_VALUE = 30, 31

#: In how many minutes an announced freeze begins, or a window closes. An update fits into that time.
NOTICE_MINUTES = 40

CHANGES = ("step", "edit", "override", "job", "restart")
RESTRICTIONS = ("quarantine", "maintenance", "freeze", "announced freeze", "closing window", "pause")


class Postponements:
    """Runs the history on a fleet that is at rest and has finished its rollouts. Raises `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts, domain: str) -> None:
        self._rollouts, self._users, self._world = rollouts, rollouts.users, rollouts.fleet.world
        self._node = self._users.add_node(domain, TAG)

    def run(self, change: str, restriction: str, *, loses_link: bool) -> None:
        """Runs the history. A node can lose its link only before an announced restriction, and may then time out."""
        rollouts, node = self._rollouts, self._node
        self._users.strategies[POLICY.name] = strategy()
        self._edit(FIRST_VALUE, staged=change == "step")
        rollouts.settle()
        if restriction == "pause" and change not in ("step", "edit"):
            restriction = "freeze"

        node.set_busy(True)
        before = self._count_changes()
        self._request(change)
        rollouts.advance(self._world.rng.choice((0, 2, 4, 12)))
        lift = self._restrict(restriction)
        rollouts.settle()
        if is_announced := restriction in ("announced freeze", "closing window"):
            if loses_link:
                node.set_online(False)
                rollouts.restrictions.informed_nodes.add(node)
            self._world.idle_ms += NOTICE_MINUTES * MINUTE_MS
            rollouts.settle()

        node.set_busy(False)
        rollouts.settle()
        is_allowed = (change, restriction) == ("restart", "maintenance")
        require(self._count_changes() == before or is_allowed, "I47", f"{node.name}'s {change} ignores a {restriction}")

        rollouts.restrictions.informed_nodes.discard(node)
        if not node.is_online:
            node.set_online(True)
        lift()
        rollouts.outlast_restrictions()
        rollouts.settle()
        # A postponed restart is cancelled, so that it does not surprise anybody later.
        if change != "restart" and not (is_announced and loses_link):
            require(self._count_changes() > before, "I19", f"{node.name}'s {change} is lost after a {restriction}")

    def _count_changes(self) -> int:
        return len(self._node.restarts) + len(self._node.commands.runs)

    def _edit(self, value: int, *, staged: bool | None = None) -> None:
        self._users.edit(POLICY, {"sip.version": 6, f"sip.{KEY}": value}, tag=TAG, priority=3, staged=staged)
        if self._users.approval_domains:
            self._rollouts.advance()
            self._users.control(POLICY, "approve")

    def _request(self, change: str) -> None:
        users, node = self._users, self._node
        if change == "override":
            users.override(node, {f"sip.{KEY}": NEXT_VALUE})
        elif change == "job":
            users.create_job(node.domain, strategy(), tag=TAG)
        elif change == "restart":
            users.restart(node)
        else:
            self._edit(NEXT_VALUE)

    def _restrict(self, restriction: str) -> Callable[[], None]:
        """Declares a restriction, and returns the function that lifts it, unless it ends by itself."""
        users, node = self._users, self._node
        match restriction:
            case "quarantine" | "maintenance":
                users.take_out_of_service(node, restriction)
                return partial(users.return_to_service, node)
            case "pause" if node.domain == POLICY.owner:  # The API makes no local stop in the owner's domain.
                users.control(POLICY, "pause")
                return partial(users.control, POLICY, "resume")
            case "pause":
                users.control_locally(POLICY, node.domain, "pause")
                return partial(users.resume_locally, node.domain)
            case "closing window":
                users.close_node_window(node, NOTICE_MINUTES)
                return partial(users.set_node_window, node, 0)
        start_minutes = NOTICE_MINUTES if restriction == "announced freeze" else 0
        users.freeze(node.domain, start_minutes + 20, start_minutes=start_minutes)
        return lambda: None
