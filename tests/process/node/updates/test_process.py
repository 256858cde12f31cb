"""The updater service resumes after being killed, and exits with the agent."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from souverix.node.updates.records import ComponentRecord, Target, read_record, write_record
from souverix.node.updates.states import UpdateState
from tools.lab.waiting import DEADLINE_S, wait_until

#: An updater that kills its caller on the first use of each verb, both before and after doing the work. If it survived
#: as an orphan, it would `clash`.
KILLER = """\
#!/bin/sh
fall() { [ -e "fell-$1" ] || { : >"fell-$1"; kill -9 "$PPID"; sleep 120; exit; }; }
[ -d "$SOUVERIX_DIR" ] || exit 77
# An orphan that survived would still hold this lock.
[ "$1" = inspect ] || { exec 9>lock; flock --wait 10 9 || : >clash; }
[ "$1" = inspect ] || fall "before-$1"
case "$1" in
inspect)
    echo "version=$(cat version 2>/dev/null)"
    [ "$(cat version 2>/dev/null)" != bad ] || echo health=failed ;;
apply | rollback) echo "$SOUVERIX_VERSION" >version ;;
esac
[ "$1" = inspect ] || fall "after-$1"
"""


class Updates:
    """The updater service of one node with one component."""

    def __init__(self, path: Path, updater: str) -> None:
        self.directory = path / "components" / "program"
        self.directory.mkdir(parents=True)
        program = path / "updater"
        program.write_text(updater)
        program.chmod(0o755)
        settings = path / "node.toml"
        settings.write_text(
            f"[components.program]\nupdater = '{program}'\nhealthy_s = 0.1\ninspect_interval_s = 0.5\n"
            "start_timeout_s = 1\n"
        )
        self._path = path
        # Relative paths, as an agent may get them.
        self._command = [sys.executable, "-m", "souverix.node.updates", settings.name, ".", "--with-agent"]
        self.starts = 0
        self.start()

    def start(self) -> None:
        self.starts += 1
        self.process = subprocess.Popen(self._command, stdin=subprocess.PIPE, cwd=self._path)

    def stop(self) -> None:
        self.process.kill()
        self.process.communicate()

    def record_when(self, is_done: Callable[[ComponentRecord], bool]) -> ComponentRecord:
        """Waits for a record. Starts the process again whenever it was killed."""

        def done() -> ComponentRecord | None:
            record = read_record(self.directory, ComponentRecord) or ComponentRecord()
            if is_done(record):
                return record
            if self.process.poll() is not None:
                self.process.communicate()
                self.start()
            return None

        record = wait_until(done, "the record", DEADLINE_S)
        assert record is not None
        return record


@pytest.fixture
def crashing_updates(tmp_path: Path) -> Iterator[Updates]:
    updates = Updates(tmp_path, KILLER)
    yield updates
    updates.stop()


def test_update_resumes_after_a_kill_at_any_point(crashing_updates: Updates) -> None:
    write_record(crashing_updates.directory, Target(version="good"))
    crashing_updates.record_when(lambda record: len(record.history) == 1)
    write_record(crashing_updates.directory, Target(version="bad"))
    record = crashing_updates.record_when(lambda record: len(record.history) == 2)
    assert [update.state for update in record.history] == [UpdateState.ROLLED_BACK, UpdateState.SUCCEEDED]
    assert record.measured is not None
    assert record.measured.version == "good"
    assert not (crashing_updates.directory / "files" / "clash").exists(), "an updater went on alone"
    assert crashing_updates.starts == 1 + 2 * len(("stage", "apply", "commit", "rollback"))


def test_process_exits_with_its_parent_agent(crashing_updates: Updates) -> None:
    crashing_updates.record_when(lambda record: record.measured is not None)
    assert crashing_updates.process.stdin is not None
    crashing_updates.process.stdin.close()
    assert crashing_updates.process.wait(DEADLINE_S) == 0
