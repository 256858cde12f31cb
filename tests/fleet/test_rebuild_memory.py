"""A replica that restarts within its process must not keep its previous state in memory."""

import gc
import weakref

import pytest

from controller.replica.journal import RebuildRequired
from federation.rules.restrictions import KnownInvalidations
from federation.state.state import FederationState
from tests.fleet.fleet import Fleet


def test_rebuild_frees_the_previous_state(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    states: list[weakref.ref[FederationState]] = []

    def require_one_rebuild(state: FederationState, _: object) -> None:
        states.append(weakref.ref(state))
        if len(states) == 1:
            raise RebuildRequired(KnownInvalidations())

    monkeypatch.setattr("controller.replica.replica.check_roots", require_one_rebuild)
    gc.disable()  # In production, no automatic collection reaches long-lived objects.
    try:
        fleet.root.restart()
        fleet.advance(seconds=5)
        assert [state() is not None for state in states] == [False, True]
    finally:
        gc.enable()
