"""A fleet in which three reassuring verdicts are compared with what has really happened.

    global ─┬─ ship (opportunistic) ── deck
            ├─ zone
            └─ island (air-gapped)

- *On schedule:* every link to the site is up, or is closed within its allowance, as far as the root can know.
- *No changes waiting:* no command, result or change of health has occurred since the last export.
- *An attention item has closed:* its problem was fixed, or its node or site was removed. At rest, such items do close.

Every step is followed by a pause that outlasts all detection delays, so the truth needs no timeline.
"""

import time
from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from souverix.v1 import domain_pb2
from tests.fleet.applications import Application, Applications
from tests.fleet.fleet import JOIN_TIME_S, Fleet
from tests.fleet.ground_truth.claims import LINK_DETECTION_DELAY_S, FalseClaim
from tests.fleet.pager import ALERT_TIME_S, Alert, Pager
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

STEPS = 14

#: The ship's sync frequency. It is on schedule for twice as long.
SHIP_FREQUENCY_S = 120

CLOCK_SKEW: Alert = "CONTROLLER_CLOCK_SKEW", "controllers/zone-control"
_CHECKED_KINDS = ("CONTROLLER_CLOCK_SKEW", "NODE_UNHEALTHY")


class VerdictWorld:
    """The fleet under test. The deck, the zone and the island each have one node, such as `deck-1`."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        share_logs_between_replicas(patch)
        self.fleet, self.root, self._pager = fleet, fleet.root, Pager(fleet.root, patch)
        ship = fleet.add_controller("ship", level="regional")
        self.sites = {"ship": ship, "deck": fleet.add_controller("deck", ship), "zone": fleet.add_controller("zone")}
        self._island = fleet.add_air_gapped_controller("island")
        self.root.ctl(f"set authority ship --sync opportunistic --sync-frequency {SHIP_FREQUENCY_S}s")
        self.root.send_bundle(self._island)
        self._backups = {name: self.sites[name].back_up() for name in ("deck", "zone")}
        self.applications = {f"{name}-1": Application() for name in ("deck", "zone", "island")}
        updaters = Applications(patch)
        for controller in (self.sites["deck"], self.sites["zone"], self._island):
            node_id = f"{controller.name}-1"
            fleet.add_node(node_id, controller, settings=updaters.add(node_id, self.applications[node_id]))
        fleet.advance(seconds=JOIN_TIME_S)
        self._island.send_bundle(self.root)
        self._partitioned_since_s: dict[str, float] = {}
        self._was_deck_down_at_last_contact = False
        #: The sides of the air gap, by domain, at which something has happened since their last export.
        self._sides_with_news: set[str] = set()
        self._problems: set[Alert] = set()
        #: The problems that have stopped since their alert last ended.
        self._fixed: set[Alert] = set()

    # Actions.

    def toggle_link(self, name: str) -> None:
        if self._partitioned_since_s.pop(name, None) is None:
            self._partitioned_since_s[name] = time.time()
            self.fleet.partition(self.sites[name])
        else:
            self.fleet.heal(self.sites[name])

    def toggle_health(self, node_id: str) -> None:
        self.applications[node_id].is_healthy ^= True
        self._set_problem(_unhealthy(node_id), exists=not self.applications[node_id].is_healthy)
        if node_id == "island-1":
            self._sides_with_news.add("island")

    def toggle_clock(self) -> None:
        self.sites["zone"].clock_skew_s = 0 if CLOCK_SKEW in self._problems else 40
        self._set_problem(CLOCK_SKEW, exists=CLOCK_SKEW not in self._problems)

    def ping_island(self) -> None:
        self.root.ctl("command ping island-1")
        self._sides_with_news.add("global")

    def carry_to_island(self) -> None:
        self.root.send_bundle(self._island, "--full")
        if "global" in self._sides_with_news:
            self._sides_with_news = {"island"}  # The node answers the ping.

    def carry_to_root(self) -> None:
        self._island.send_bundle(self.root, "--full")
        self._sides_with_news.discard("island")

    def fail_over_root(self) -> None:
        with fail_over_to_standby(self.root):
            self.fleet.advance(seconds=1)

    def restore(self, name: str) -> None:
        """Restores a backup that lacks the site's node."""
        self.sites[name].restore(self._backups[name])

    def retire_zone(self) -> None:
        self.root.ctl("federation retire zone --reason closed --force --yes")
        del self.sites["zone"], self.applications["zone-1"]
        self._partitioned_since_s.pop("zone", None)
        for alert in (CLOCK_SKEW, _unhealthy("zone-1")):
            self._set_problem(alert, exists=False)

    def delete_island_node(self) -> None:
        self._island.ctl("delete node island-1")
        del self.applications["island-1"]
        self._set_problem(_unhealthy("island-1"), exists=False)
        self._sides_with_news.add("island")

    def _set_problem(self, alert: Alert, *, exists: bool) -> None:
        if exists:
            self._problems.add(alert)
        elif alert in self._problems:
            self._problems.remove(alert)
            self._fixed.add(alert)

    def pause(self) -> None:
        self.fleet.advance(seconds=ALERT_TIME_S)
        if "ship" not in self._partitioned_since_s:
            self._was_deck_down_at_last_contact = "deck" in self._partitioned_since_s

    # Checks.

    def check_verdicts(self) -> None:
        """Raises `FalseClaim`."""
        self._check_schedules()
        self._check_waiting_changes()
        self._check_ended_alerts()

    def _check_schedules(self) -> None:
        ship_absence_s = time.time() - self._partitioned_since_s.get("ship", 0)
        on_schedule = {"island"}
        if ship_absence_s < 2 * SHIP_FREQUENCY_S + LINK_DETECTION_DELAY_S:
            on_schedule |= {"ship"} if self._was_deck_down_at_last_contact else {"ship", "deck"}
        for domain in self.root.api.ListDomains(domain_pb2.ListDomainsRequest()).domains:
            if domain.on_schedule and domain.id not in on_schedule:
                raise FalseClaim(f"on schedule: {domain.id}, but only {sorted(on_schedule)} can be")

    def _check_waiting_changes(self) -> None:
        request = domain_pb2.GetDomainRequest(name="domains/island", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
        for side in (self.root, self._island):
            air_gap = side.api.GetDomain(request).domain.air_gap
            is_waiting = air_gap.changes.waiting_count or air_gap.changes.automatic_events_waiting
            if air_gap.HasField("changes") and not is_waiting and side.name in self._sides_with_news:
                raise FalseClaim(f"no changes waiting: {side.name} has news for the other side")

    def _check_ended_alerts(self) -> None:
        while self._pager.ended:
            alert = self._pager.ended.pop(0)
            if alert[0] in _CHECKED_KINDS and alert not in self._fixed:
                raise FalseClaim(f"closed: {alert}, but nothing has fixed it")
            if alert in self._problems:
                self._fixed.discard(alert)

    def check_at_rest(self) -> None:
        """Delivers everything. Raises `FalseClaim` unless exactly the remaining problems then have open alerts."""
        for name in list(self._partitioned_since_s):
            self.toggle_link(name)
        self.carry_to_root()
        for _ in range(3):
            self.pause()
        self.check_verdicts()
        if (alerts := {alert for alert in self._pager.open if alert[0] in _CHECKED_KINDS}) != self._problems:
            raise FalseClaim(f"open: {sorted(alerts)}, but the problems are {sorted(self._problems)}")


def _unhealthy(node_id: str) -> Alert:
    return "NODE_UNHEALTHY", f"nodes/{node_id}"


def run_verdict_history(world: VerdictWorld, seed: int) -> None:
    """Runs a random history, printing its steps. Raises `FalseClaim`."""
    rng = Random(seed)
    for _ in range(STEPS):
        action = rng.choice(_list_actions(world))
        print(action.func.__name__, *action.args)
        action()
        world.pause()
        world.check_verdicts()
    world.check_at_rest()


def _list_actions(world: VerdictWorld) -> list[partial[None]]:
    """Returns the possible actions. More likely ones are repeated."""
    simple: list[Callable[[], None]] = [world.carry_to_island, world.carry_to_root, world.fail_over_root]
    if "zone" in world.sites:
        simple += [world.toggle_clock, world.toggle_clock, world.retire_zone]
    if "island-1" in world.applications:
        simple += [world.ping_island, world.delete_island_node]
    return [
        *map(partial, simple),
        *(partial(world.toggle_link, name) for name in world.sites for _ in range(3)),
        *(partial(world.toggle_health, node_id) for node_id in world.applications),
        *(partial(world.restore, name) for name in world.sites if name != "ship"),
    ]
