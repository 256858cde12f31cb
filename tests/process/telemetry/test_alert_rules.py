"""Prometheus accepts the shipped alert rules, and they fire when they should."""

import subprocess
from pathlib import Path

from tests.conftest import find_program
from tests.support.monitoring import MONITORING, RULES


def test_prometheus_accepts_the_rules_and_alerts_when_it_should() -> None:
    promtool = find_program("promtool")
    for verb, path in (("check", RULES), ("test", MONITORING / "alerts_test.yaml")):
        command: list[str | Path] = [promtool, verb, "rules", path]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
