"""Deliberate bugs in the product's rollouts. `tests.simulation.planted` says where each goes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from controller.fleet.rollout.attempts import State

Function = Callable[..., Any]


def forget_given_places(original: Function) -> Function:
    return lambda ledger, used: original(replace(ledger, below={}), used)


def spare_retired_slots(original: Function) -> Function:
    return lambda run, rollout: original(run, replace(rollout, retired=()))


def complete_without_the_absent(original: Function) -> Function:
    def is_open(counts: Any) -> bool:
        present = type(counts)()
        present.CopyFrom(counts)
        present.deferred = 0
        return bool(original(present))

    return is_open


def never_look_back(original: Any) -> Any:
    return {key: to for key, to in original.items() if key[0] is not State.SUCCEEDED}


def lose_failed_nodes(original: Function) -> Function:
    def standing_of(nodes: Any, record: Any) -> Any:
        standing = original(nodes, record)
        return standing._replace(selection=-1) if standing.has_failed else standing

    return standing_of


def replace_documents(original: Function) -> Function:
    def steps_of(source: str, *arguments: Any, **options: Any) -> Any:
        return [
            (field, step._replace(merges=step.merges and "/rollouts/" not in source))
            for field, step in original(source, *arguments, **options)
        ]

    return steps_of


def undo_leaves_the_version(original: Function) -> Function:
    def layer_before(attempt: Any, old: Any, new: Any, report: Any) -> Any:
        layer = original(attempt, old, new, report)
        if layer.state.target_version:
            layer.state.target_version = new.desired.target_version
        return layer

    return layer_before


def leave_attempts_behind(original: Function) -> Function:
    def carry(proposal: Any, old_key: Any, *arguments: Any, **options: Any) -> None:
        if old_key.aspect == "node_attempts":
            options["body"] = type(arguments[0].body())()
        original(proposal, old_key, *arguments, **options)

    return carry
