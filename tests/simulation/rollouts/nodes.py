"""A simulated node: what it really runs, and how it updates, soaks, falls back and reports (decision 146)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.protobuf.struct_pb2 import Struct

from controller.fleet.twin.configuration_drift import configuration_hash
from souverix.agent.v1 import action_pb2
from souverix.v1 import node_pb2
from tests.simulation.rollouts.model import (
    APP,
    MODEM,
    VERSIONS,
    Declared,
    Flaw,
    Rollout,
    Values,
    put,
    values_in,
)

if TYPE_CHECKING:
    from tests.simulation.rollouts.play import Rollouts

#: Share of the nodes on which a flaw shows, and of commands that fail.
AFFECTED = 0.6
FAILING = 0.1

#: Updates that a node reports for each component.
UPDATES_KEPT = 4


@dataclass(slots=True)
class Update:
    """One change of a node. Its components change together, and fall back together."""

    old: Values
    new: Values
    terms: action_pb2.UpdateTerms
    #: The rollout that the terms name.
    rollout: Rollout | None
    #: The targets of rollouts that the node has never had before.
    brings: list[Declared]
    #: What the node reports of it, by component.
    records: dict[str, node_pb2.ComponentUpdate]
    flaw: Flaw = Flaw.NONE


class Node:
    """One machine with its agent."""

    def __init__(self, rollouts: Rollouts, name: str, domain: str, tags: list[str]) -> None:
        self._rollouts, self._model = rollouts, rollouts.model
        self._world = world = rollouts.fleet.world
        self.name, self.subject, self.tags = name, f"nodes/{name}", tags
        #: The domain whose controller it calls.
        self.domain = domain
        self.is_present = True
        self.runs: Values = {APP: "99.0" if world.happens(0.1) else "1.0"}
        if world.happens(0.85):
            self.runs[MODEM] = "1.0"
        #: All that it has run, without the updates from which it fell back.
        self.history = [self.runs]
        self.dead: set[str] = set()
        self.update: Update | None = None
        #: The targets that it has run to the end of a soak time, and the commands that it has carried out.
        self.proved: set[Declared] = set()
        #: An update or a command has failed here, or a component has died.
        self.had_trouble = False
        self.was_away = False
        #: The domains to which it was moved, and by rollout those that have begun to update it.
        self.moved_to: set[str] = set()
        self.begun_in: dict[Rollout, set[str]] = {}
        #: By command id: its target, and whether it succeeded.
        self.commands: dict[str, tuple[Declared, bool]] = {}
        #: The commands for it that were known to those who moved it.
        self.moved_with: set[str] = set()
        #: By rollout: the versions that its controllers knew of when they began to update it.
        self.known_at_begin: dict[Rollout, list[Values]] = {}
        self.report = node_pb2.ActualState()
        self._desired = action_pb2.ResolvedConfig()
        self._failed: list[tuple[Values, str]] = []
        self._updates: dict[str, list[node_pb2.ComponentUpdate]] = {APP: [], MODEM: []}
        self._inspect()

    def offer(self, desired: action_pb2.ResolvedConfig) -> None:
        """Its controller tells it which state to maintain."""
        self._desired = desired
        self._begin()

    def carry_out(self, command_id: str, revision: Declared) -> None:
        """Its controller sends it a command. It knows those that it has had."""
        if command_id not in self.commands:
            self._world.trace(f"{self.name} carries out {revision}")
            self._rollouts.checks.command_runs(self, command_id, revision)
            fails = self._rollouts.has_flaws and self._world.happens(FAILING)
            self.commands[command_id] = revision, not fails
            self.had_trouble |= fails
            if not fails:
                self.proved.add(revision)
            self._inspect()

    def set_present(self, is_present: bool) -> None:
        """It loses its link, or gets it back. Without one, it completes what it has begun."""
        self._world.trace(f"{self.name} is {'back' if is_present else 'away'}")
        self.was_away = True
        self.is_present, self._desired = is_present, action_pb2.ResolvedConfig()
        self._rollouts.call(self)

    def mend(self) -> None:
        """A person brings it back, and repairs what has died."""
        if self.dead:
            self.dead.clear()
            self._inspect()
        if not self.is_present:
            self.set_present(True)

    def _begin(self) -> None:
        desired, old = self._desired, self.runs
        new = {n: v for n, v in old.items() if n in VERSIONS or not desired.HasField("document")}
        new |= {n: v for n, v in values_in(desired).items() if n != MODEM or MODEM in old}
        attempt = desired.terms.attempt
        has_failed = any(new == values and attempt in ("", at) for values, at in self._failed)
        if self.update is not None or new == old or has_failed:
            return
        sources = [self._model.source_of(n, v) for n, v in new.items() if old.get(n) != v]
        brings = [e for e in dict.fromkeys(sources) if e and e.rollout and e not in self.proved]
        rollout = self._model.rollouts.get("/".join(attempt.split("/")[:4]))
        self.update = update = Update(old, new, desired.terms, rollout, brings, {})
        if self._rollouts.has_flaws and brings and self._world.happens(AFFECTED):
            update.flaw = brings[-1].flaw
        changed = {MODEM if n == MODEM else APP for n in old | new if old.get(n) != new.get(n)}
        for component in sorted(changed):
            is_named = ("" if component == APP else component) in desired.terms.components
            record = update.records[component] = node_pb2.ComponentUpdate(
                version=new[component],
                previous_version=old[component],
                config_hash=_hash_of(new) if component == APP else "",
                attempt=attempt if is_named else "",
            )
            record.start_time.FromMilliseconds(self._next_ms())
            self._updates[component] = [record, *self._updates[component]][:UPDATES_KEPT]
        self._world.trace(f"{self.name} begins {new} for {attempt or 'no attempt'}")
        self._rollouts.checks.update_begins(self, update)
        self._enter(update, node_pb2.UPDATE_STATE_APPLYING)
        self._world.after(self._world.between(30, 500), self._applied, update)

    def _applied(self, update: Update) -> None:
        if update.flaw is Flaw.AT_ONCE:
            self._end(update)
            return
        self.runs = update.new
        self.dead -= set(update.records)
        if update.terms.attempt:
            self._enter(update, node_pb2.UPDATE_STATE_SOAKING)
            self._world.after(update.terms.soak_time.ToMilliseconds(), self._end, update)
        else:
            self._end(update)

    def _end(self, update: Update) -> None:
        self.update = None
        if update.flaw in (Flaw.AT_ONCE, Flaw.IN_SOAK):
            self._world.trace(f"{self.name} falls back")
            self.runs, self.had_trouble = update.old, True
            self._failed.append((update.new, update.terms.attempt))
            self._enter(update, node_pb2.UPDATE_STATE_ROLLED_BACK)
        else:
            self._world.trace(f"{self.name} is updated")
            self.proved.update(update.brings)
            self.history.append(self.runs)
            self._enter(update, node_pb2.UPDATE_STATE_SUCCEEDED)
            if update.flaw is Flaw.LATE:
                self._world.after(self._world.between(100, 2000), self._die, update)
        self._begin()

    def _die(self, update: Update) -> None:
        if self.runs is update.new and self.update is None and self._rollouts.has_flaws:
            self._world.trace(f"{self.name} dies")
            self.dead |= set(update.records)
            self.had_trouble = True
            self._inspect()

    def _enter(self, update: Update, state: node_pb2.UpdateState) -> None:
        for record in update.records.values():
            record.state = state
        self._inspect()

    def _inspect(self) -> None:
        """Makes a new report."""
        healths = (node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_FAILED)
        report = node_pb2.ActualState(
            reported_version=self.runs[APP], config_hash=_hash_of(self.runs), main_component=APP
        )
        report.configuration.CopyFrom(_document_of(self.runs))
        report.runtime.health = healths[bool(self.dead)]
        report.report_time.FromMilliseconds(self._next_ms())
        for name in filter(self.runs.__contains__, VERSIONS):
            report.components.add(
                name=name,
                version=self.runs[name],
                config_hash=report.config_hash if name == APP else "",
                health=healths[name in self.dead],
                updates=self._updates[name],
            )
        self.report = report
        self._rollouts.call(self)

    def _next_ms(self) -> int:
        return max(self._world.wall_ms, self.report.report_time.ToMilliseconds() + 1)


def _document_of(values: Values) -> Struct:
    document = Struct()
    for name, value in values.items():
        if name not in VERSIONS:
            put(document, name, value)
    return document


def _hash_of(values: Values) -> str:
    return configuration_hash(_document_of(values))
