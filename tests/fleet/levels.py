"""Restarts controllers with the feature level of another release. They keep this build's code and schema."""

import pytest

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet


def restart_at_level(fleet: Fleet, level: int, *controllers: Controller) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.replica.replica.FEATURE_LEVEL", level)
        patch.setattr("controller.replica.replica.VERSION", f"0.{level}.0")
        for controller in controllers:
            controller.stop()
            controller.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
