"""Deliberate bugs in the product's rollouts. `tests.simulation.planted` says what each one replaces."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from typing import Any

from controller.features.rollouts.counts import FAILED
from controller.fleet.assignment.rules import id_or_empty
from federation.events.aspects import LIFECYCLE
from souverix.v1.drift_pb2 import DRIFT_STATE_IN_SPEC

Function = Callable[..., Any]


def forget_granted_slots(original: Function) -> Function:
    return lambda ledger, used: original(replace(ledger, downstream={}), used)


def keep_retired_slots(original: Function) -> Function:
    return lambda record, parent, children, retired: original(record, parent, children, ())


def forget_stragglers(original: Function) -> Function:
    def choose(history: Any, pinned: str, **options: bool) -> Any:
        return pinned if history.target is history.stable else original(history, pinned, **options)

    return choose


def never_repair(original: Function) -> Function:
    def choose(history: Any, pinned: str, **options: bool) -> Any:
        return pinned if options["needs_repair"] else original(history, pinned, **options)

    return choose


def pin_hidden_revisions_early(original: Function) -> Function:
    return lambda *arguments, changes_nothing: original(*arguments, changes_nothing=True)


def ignore_pauses(original: Function) -> Function:
    def choose(history: Any, pinned: str, **options: bool) -> Any:
        return id_or_empty(history.target) if options["is_wave_open"] else original(history, pinned, **options)

    return choose


def enroll_on_current(original: Function) -> Function:
    def pin(node: Any, policies: list[str]) -> None:
        for policy in policies:
            node.pin(policy, id_or_empty(node.assignments.histories[policy].current))

    return pin


def complete_without_offline_nodes(original: Any) -> Any:
    return tuple(state for state in original if state != "deferred")


def lose_failed_nodes(original: Any) -> Any:
    return {step: "" if counted in FAILED else counted for step, counted in original.items()}


def leave_steps_behind(original: Function) -> Function:
    return lambda record, is_obsolete: original(record, lambda step: step.command_id or is_obsolete(step))


def borrow_despite_filter(original: Function) -> Function:
    def advance(record: Any, rollout: Any) -> Any:
        unfiltered = deepcopy(rollout.strategy)
        for wave in unfiltered.waves:
            wave.ClearField("node_filter")
        return original(record, replace(rollout, strategy=unfiltered))

    return advance


def overlook_partial_changes(original: Function) -> Function:
    return lambda history: original(history)._replace(new_values={}, dropped_values={})


def open_all_local_waves(original: Function) -> Function:
    return lambda strategy, waves, waiting_counts: len(waves)


def repair_working_components(original: Function) -> Function:
    def waits_for(member: Any, partner: Any, touched: Any) -> Any:
        if member.why is not None and member.why.has_failed:
            return partner.why is not None and partner.why.is_being_repaired
        return original(member, partner, touched)

    return waits_for


def wake_all_rollouts(original: Function) -> Function:
    return lambda engine, rows, change: list(engine.domain_rollouts())


def call_held_nodes_in_spec(original: Any) -> Any:
    return property(lambda drift: DRIFT_STATE_IN_SPEC if drift.held else original.fget(drift))


def overlook_lifecycles(original: Any) -> Any:
    return original - {LIFECYCLE}
