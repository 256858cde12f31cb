"""The hook learns that a drain has ended, wherever the updater service was interrupted."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import pytest

from souverix.node.updates.component import Component
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import RESTART_PREFIX, Target, write_record
from souverix.node.updates.updater import EXIT_TEMPFAIL, CallResult

UPDATE, BAD_UPDATE = Target(version="2"), Target(version="bad")
RESTART = Target(command=f"{RESTART_PREFIX}1")


class PowerLoss(BaseException):
    """Ends the updater service during a call."""


class Service:
    """An updater service with one simulated component, on a clock that `run` advances."""

    def __init__(self, path: Path, patch: pytest.MonkeyPatch) -> None:
        self._path, self._now_s, self._version = path, 0.0, "1"
        self.calls: list[str] = []
        #: The hook verbs that ask for more time.
        self.waiting_verbs: set[str] = set()
        #: Power is lost once, during this verb.
        self.fatal_verb = ""
        #: This target is set while the hook allows the change.
        self.late_target: Target | None = None
        patch.setattr("souverix.node.updates.runner.run_updater", self._call)
        self.start()

    def start(self) -> None:
        settings = ComponentSettings(updater="files", before_change="/hook", start_timeout_s=5.0)
        self.component = Component("app", settings, self._path, self._path, monotonic_s=lambda: self._now_s)

    def set_target(self, target: Target) -> None:
        write_record(self._path / "components/app", target)

    def run(self, seconds: int = 70) -> list[str]:
        """Runs the service until the time is up or it loses power, and returns its calls without repetitions."""
        with suppress(PowerLoss):
            for _ in range(seconds):
                self.component.step()
                self._now_s += 1
        return [verb for verb, _ in groupby(self.calls)]

    def _call(self, _: Path, verb: str, environment: Mapping[str, str], *__: object) -> CallResult:
        if verb not in ("inspect", "stage", "commit"):
            self.calls.append(verb)
        if verb in ("apply", "rollback"):
            self._version = environment["SOUVERIX_VERSION"] or self._version
        if verb == self.fatal_verb:
            self.fatal_verb = ""
            raise PowerLoss
        if verb in self.waiting_verbs:
            return CallResult(EXIT_TEMPFAIL, "busy")
        if verb == "before-change" and self.late_target is not None:
            self.set_target(self.late_target)
        health = "failed" if self._version == "bad" else "ok"
        return CallResult(0, f"version={self._version}\nhealth={health}\n")


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Service:
    return Service(tmp_path, monkeypatch)


@pytest.mark.parametrize("fatal_verb", ["", "before-change", "apply", "after-change"])
@pytest.mark.parametrize("target", [UPDATE, BAD_UPDATE, RESTART])
def test_a_change_ends_with_after_change(service: Service, target: Target, fatal_verb: str) -> None:
    service.fatal_verb = fatal_verb
    service.set_target(target)
    service.run()
    service.start()
    rollback = ["rollback"] if target is BAD_UPDATE else []
    assert service.run() == ["before-change", "apply", *rollback, "after-change"]
    assert service.calls.count("after-change") == 1 + (fatal_verb == "after-change")


@pytest.mark.parametrize("fatal_verb", ["", "before-change", "cancel-change"])
@pytest.mark.parametrize("target", [UPDATE, RESTART])
def test_a_withdrawal_ends_with_cancel_change(service: Service, target: Target, fatal_verb: str) -> None:
    service.waiting_verbs, service.fatal_verb = {"before-change"}, fatal_verb
    service.set_target(target)
    service.run()
    service.set_target(Target())
    for _ in range(2):
        service.start()
        calls = service.run()
    assert calls == ["before-change", "cancel-change"]
    assert service.calls.count("cancel-change") == 1 + (fatal_verb == "cancel-change")


def test_an_update_that_is_withdrawn_during_the_last_hook_call_does_not_start(service: Service) -> None:
    service.late_target = Target()
    service.set_target(UPDATE)
    assert service.run() == ["before-change", "cancel-change"]


def test_the_hook_is_told_again_until_it_confirms(service: Service) -> None:
    service.waiting_verbs = {"after-change"}
    service.set_target(UPDATE)
    service.run()
    assert service.calls.count("after-change") == 2
    service.waiting_verbs.clear()
    service.run()
    assert (service.calls.count("after-change"), service.component.record.drain) == (3, None)
