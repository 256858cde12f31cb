"""Updates of a single component, using a real shell script updater that manages a few files."""

import hashlib
import json
from pathlib import Path

import pytest

from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.comparison import MAX_HOURLY_REPEATS
from souverix.node.updates.component import MAX_INTERRUPTIONS, SHORT_TEMPFAIL_S, TEMPFAIL_RETRY_S, Component
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import ComponentRecord, Release, Target, Update, read_record, write_record
from souverix.node.updates.states import FINAL_STATES, TRANSITIONS, StateOutcome, UpdateState
from souverix.trust.secret_values import encrypt_secret

#: A longer pause means that there is nothing to do but the next inspection.
IDLE_S = 29.0

UPDATER = """\
#!/bin/sh
# The component is the directory $HOME_DIR: version, config.json, and `broken`, the version that does not come up.
set -eu
echo "$1 $SOUVERIX_VERSION" >>"$HOME_DIR/calls"
case "$1" in
inspect)
    version=$(cat "$HOME_DIR/version" 2>/dev/null || true)
    echo "version=$version"
    echo "config_file=$HOME_DIR/config.json"
    echo "value.calls=$(wc -l <"$HOME_DIR/calls")"
    if [ "$version" = "$(cat "$HOME_DIR/broken" 2>/dev/null || true)" ]; then
        echo health=failed
        echo reason=broken
    elif [ "$version" = "$(cat "$HOME_DIR/worn" 2>/dev/null || true)" ]; then
        echo health=degraded
    else
        echo health=ok
    fi ;;
stage)
    [ ! -e "$HOME_DIR/wait" ] || exit 75
    [ ! -e "$HOME_DIR/refuse" ] || { echo "no room"; exit 77; } ;;
apply | rollback)
    ! grep -qsx "$1 is killed" "$HOME_DIR/faults" || { echo >"$HOME_DIR/faults"; kill -9 $$; }
    ! grep -qsx "$1 does nothing" "$HOME_DIR/faults" || exit 0
    [ -z "$SOUVERIX_CONFIG" ] || cp "$SOUVERIX_CONFIG" "$HOME_DIR/config.json"
    [ -z "$SOUVERIX_VERSION" ] || echo "$SOUVERIX_VERSION" >"$HOME_DIR/version"
    ! grep -qsx "$1 fails" "$HOME_DIR/faults" || { echo "disk on fire"; exit 1; } ;;
esac
"""


class Program:
    """A component, with what its updater wrote."""

    def __init__(self, path: Path) -> None:
        self.home, self.directory = path / "home", path / "components/program"
        self.state_dir, self.work_dir = path, path / "of-the-service"
        self.secrets = NodeSecrets(path)
        self.now_s, self.ahead_us = 0.0, 0
        self.home.mkdir()
        updater = path / "updater"
        updater.write_text(UPDATER)
        updater.chmod(0o755)
        self._settings = ComponentSettings(
            updater=str(updater), environment={"HOME_DIR": str(self.home)}, start_timeout_s=0.5, healthy_s=0.05
        )
        self.start()

    def start(self, name: str = "program") -> None:
        """Simulates a process restart, optionally renaming the component."""
        self.directory = self.directory.with_name(name)
        self.component = Component(
            name,
            self._settings,
            self.state_dir,
            self.work_dir,
            wall_us=lambda: int(self.now_s * 1e6) + self.ahead_us,
            monotonic_s=lambda: self.now_s,
        )

    def write(self, name: str, text: str) -> None:
        (self.home / name).write_text(text + "\n")

    def read(self, name: str) -> str:
        return (self.home / name).read_text().strip()

    def set_target(self, target: Target) -> list[UpdateState]:
        """Writes a target, and returns the outcomes of the resulting updates, newest first."""
        before = self.record.history
        write_record(self.directory, target)
        while (pause_s := self.component.step()) < IDLE_S:
            self.now_s += pause_s
        return [update.state for update in self.record.history[: -len(before) or None]]

    def secret(self, **values: str) -> str:
        """A configuration of secret values."""
        key = self.secrets.load_or_create_key().public_key()
        config = {name: encrypt_secret(value, key, (name,)) for name, value in values.items()}
        return json.dumps(config, sort_keys=True, separators=(",", ":"))

    @property
    def record(self) -> ComponentRecord:
        return read_record(self.directory, ComponentRecord) or ComponentRecord()


@pytest.fixture
def program(tmp_path: Path) -> Program:
    return Program(tmp_path)


def test_version_and_configuration_are_applied_and_measured(program: Program) -> None:
    assert program.set_target(Target(version="1", config='{"port":1}')) == [UpdateState.SUCCEEDED]
    assert (program.read("version"), program.read("config.json")) == ("1", '{"port":1}')
    measured = program.record.measured
    assert measured is not None
    assert (measured.version, measured.config, measured.health) == ("1", '{"port":1}', "ok")
    assert measured.values["calls"].isdigit()
    verbs = [line.split()[0] for line in program.read("calls").splitlines()]
    assert [verb for verb in verbs if verb != "inspect"] == ["stage", "apply", "commit"]


def test_version_that_fails_to_start_is_rolled_back_and_not_retried(program: Program) -> None:
    program.set_target(Target(version="1"))
    program.write("broken", "2")
    assert program.set_target(Target(version="2")) == [UpdateState.ROLLED_BACK]
    assert program.read("version") == "1"
    assert program.record.history[0].reason == "health check failed: broken"
    program.start()
    assert program.set_target(Target(version="2")) == []
    assert program.set_target(Target(version="3")) == [UpdateState.SUCCEEDED]


def test_degraded_health_is_accepted_for_a_rollback_but_not_an_update(program: Program) -> None:
    program.set_target(Target(version="1"))
    program.write("worn", "1")
    program.write("broken", "2")
    assert program.set_target(Target(version="2")) == [UpdateState.ROLLED_BACK]
    program.write("worn", "3")
    assert program.set_target(Target(version="3")) == [UpdateState.ROLLED_BACK]


def test_failed_verb_is_ignored_if_the_version_is_installed(program: Program) -> None:
    program.write("faults", "apply fails")
    assert program.set_target(Target(version="1")) == [UpdateState.SUCCEEDED]


def test_repeatedly_interrupted_update_is_rolled_back(program: Program) -> None:
    program.set_target(Target(version="1"))
    target, previous = Target(version="2"), Target(version="1")
    update = Update(target=target, previous=previous, state=UpdateState.APPLYING)
    write_record(program.directory, ComponentRecord(update=update))
    for _ in range(MAX_INTERRUPTIONS + 1):
        (program.directory / "running").write_text("the name of a call")
        program.start()
    assert program.set_target(target) == [UpdateState.ROLLED_BACK]
    assert "apply was interrupted 6 times" in program.record.history[0].reason


def test_component_is_stuck_if_rollback_fails(program: Program) -> None:
    program.set_target(Target(version="1"))
    program.write("broken", "2")
    program.write("faults", "rollback fails")
    assert program.set_target(Target(version="2")) == [UpdateState.ROLLED_BACK], "version 1 was measured"
    program.write("broken", "3")
    program.write("faults", "rollback does nothing")
    assert program.set_target(Target(version="3")) == [UpdateState.STUCK]
    assert program.record.history[0].reason == "health check failed: broken; installed version is 3, expected 1"


def test_failed_first_version_has_no_rollback_target(program: Program) -> None:
    program.write("broken", "1")
    assert program.set_target(Target(version="1")) == [UpdateState.STUCK]
    assert program.record.history[0].reason == (
        "health check failed: broken; there is no previous version to roll back to"
    )


def test_a_component_is_inspected_while_its_update_waits(program: Program) -> None:
    program.set_target(Target(version="1"))
    program.write("wait", "")
    assert program.set_target(Target(version="2")) == []
    program.write("broken", "1")
    program.now_s += 30
    program.component.step()
    record = program.record
    assert record.measured is not None
    assert (record.measured.health, record.update is not None) == ("failed", True)
    (program.home / "wait").unlink()
    program.now_s += 30
    assert program.set_target(Target(version="2")) == [UpdateState.SUCCEEDED]


def test_an_updater_that_does_not_measure_works_and_reports_no_digest(program: Program) -> None:
    digest = hashlib.sha256(b"content").hexdigest()
    program.directory.joinpath("payloads").mkdir()
    program.directory.joinpath("payloads", digest).write_bytes(b"content")
    target = Target(version="1", payload=f"sha256:{digest}")
    assert program.set_target(target) == [UpdateState.SUCCEEDED]
    assert program.set_target(Target(version="1", payload=target.payload, repair="again")) == []
    assert program.record.measured is not None
    assert program.record.measured.digest == ""
    assert "adopt" not in program.read("calls")


def test_updater_is_not_called_without_the_required_content(program: Program) -> None:
    target = Target(version="1", release=Release(content_required=True))
    assert program.set_target(target) == [UpdateState.FAILED]
    assert "stage" not in program.read("calls")


def test_rejection_before_any_change_is_final(program: Program) -> None:
    program.write("refuse", "")
    assert program.set_target(Target(version="1")) == [UpdateState.FAILED]
    assert program.record.history[0].reason == "stage: no room"


def test_drift_is_corrected_until_it_recurs_too_often(program: Program) -> None:
    target = Target(version="1", config="{}")
    program.set_target(target)
    for _ in range(MAX_HOURLY_REPEATS - 1):
        program.write("config.json", '{"by": "hand"}')
        assert program.set_target(target) == [UpdateState.SUCCEEDED]
        assert program.read("config.json") == "{}"
    program.write("config.json", '{"by": "hand"}')
    assert program.set_target(target) == [UpdateState.UNDONE]
    assert "keeps being reverted" in program.record.history[0].reason
    assert program.set_target(target) == []
    program.now_s += 3600
    assert program.set_target(target) == [UpdateState.SUCCEEDED]


def test_commanded_update_runs_once(program: Program) -> None:
    target = Target(version="1", command="c1")
    assert program.set_target(target) == [UpdateState.SUCCEEDED]
    program.write("version", "0")
    assert program.set_target(target) == []
    assert program.set_target(Target(version="1", command="c2")) == [UpdateState.SUCCEEDED]


def test_an_update_waits_for_its_content(program: Program) -> None:
    content = b"two"
    digest = hashlib.sha256(content).hexdigest()
    file = program.directory / "payloads" / digest
    file.parent.mkdir()
    file.write_text("half")
    target = Target(version="1", payload=f"sha256:{digest}")
    assert program.set_target(target) == []
    assert program.record.update is not None
    assert program.record.update.reason == "the artifact is corrupt"
    assert not file.exists(), "the agent fetches what is not there"
    file.write_bytes(content)
    program.now_s += TEMPFAIL_RETRY_S
    assert program.set_target(target) == [UpdateState.SUCCEEDED]


def test_configuration_change_needs_no_content(program: Program) -> None:
    program.write("version", "1")
    target = Target(version="1", payload="sha256:" + "a" * 64, config="{}")
    assert program.set_target(target) == [UpdateState.SUCCEEDED]


def test_a_command_does_not_wait_for_content(program: Program) -> None:
    target = Target(version="1", payload="sha256:" + "a" * 64, command="c1")
    assert program.set_target(target) == [UpdateState.FAILED]
    reason = program.record.history[0].reason
    assert reason == "stage: the artifact is not available on the node: No such file or directory"


def test_command_waits_only_for_a_limited_time(program: Program) -> None:
    program.write("wait", "")
    target = Target(version="1", command="c1")
    assert program.set_target(target) == []
    program.now_s += SHORT_TEMPFAIL_S + 1
    assert program.set_target(target) == [UpdateState.FAILED]


def test_verb_is_retried_if_the_updater_is_killed(program: Program) -> None:
    program.write("faults", "apply is killed")
    assert program.set_target(Target(version="1")) == []
    program.now_s += TEMPFAIL_RETRY_S
    assert program.set_target(Target(version="1")) == [UpdateState.SUCCEEDED]


def test_target_superseded_before_its_first_attempt_can_be_requested_again(program: Program) -> None:
    program.set_target(Target(version="1"))
    program.write("wait", "")
    assert program.set_target(Target(version="2")) == []
    program.now_s += TEMPFAIL_RETRY_S
    assert program.set_target(Target(version="1")) == []
    assert program.record.update is None
    (program.home / "wait").unlink()
    assert program.set_target(Target(version="2")) == [UpdateState.SUCCEEDED]


@pytest.mark.parametrize(
    "damage", ["", "[]", '{"a": NaN}', '{"a": "\\ud800"}', "[" * 100_000, '{"a":' * 17 + "1" + "}" * 17]
)
def test_corrupt_configuration_is_repaired(program: Program, damage: str) -> None:
    target = Target(version="1", config='{"port":1}')
    program.set_target(target)
    program.write("config.json", damage)
    assert program.set_target(Target(version="1")) == []
    measured = program.record.measured
    assert measured is not None
    assert (measured.health, measured.config) == ("failed", "")
    assert "config.json is corrupt: " in measured.reason
    assert program.set_target(target) == [UpdateState.SUCCEEDED]
    assert program.read("config.json") == '{"port":1}'


def test_updates_with_future_timestamps_are_not_counted(program: Program) -> None:
    target = Target(version="1", config="{}")
    ahead_us = 10**15
    program.ahead_us = ahead_us
    program.set_target(target)
    for _ in range(MAX_HOURLY_REPEATS):
        program.write("config.json", '{"by": "hand"}')
        program.set_target(target)
    assert program.set_target(target) == []
    program.ahead_us = 0
    assert program.set_target(target) == [UpdateState.SUCCEEDED]


def test_finished_updates_use_little_space(program: Program) -> None:
    for number in range(3):
        config = json.dumps({"a": str(number) * 100_000}, separators=(",", ":"))
        assert program.set_target(Target(version="1", config=config)) == [UpdateState.SUCCEEDED]
    assert (program.directory / "record.json").stat().st_size < 110_000


def test_updater_launch_failure_reports_the_reason(program: Program) -> None:
    program.set_target(Target(version="1"))
    updater = program.home.parent / "updater"
    updater.chmod(0o644)
    assert program.set_target(Target(version="2")) == []
    assert program.record.problem == f"failed to run {updater}: Permission denied"
    updater.write_text("#!/bin/sh\necho no such tool\nexit 3\n")
    updater.chmod(0o755)
    assert program.set_target(Target(version="3")) == []
    assert program.record.problem == "no such tool"


def test_corrupt_record_is_moved_aside(program: Program) -> None:
    program.set_target(Target(version="1"))
    (program.directory / "record.json").write_text("{")
    program.start()
    assert program.set_target(Target(version="2")) == [UpdateState.SUCCEEDED]
    assert (program.directory / "record.damaged").exists()


def test_record_corrupted_at_runtime_is_rewritten(program: Program) -> None:
    program.set_target(Target(version="1"))
    before = program.record
    (program.directory / "record.json").write_text("{")
    program.now_s += 30
    program.component.step()
    assert program.record.history == before.history


def test_every_state_leads_to_a_terminal_state() -> None:
    reached = {transition.to for transition in TRANSITIONS.values()} | {UpdateState.STAGING}
    assert reached == set(UpdateState)
    assert {state for state, _ in TRANSITIONS} == set(UpdateState) - FINAL_STATES
    assert all((state, StateOutcome.DONE) in TRANSITIONS for state in set(UpdateState) - FINAL_STATES)


def test_only_the_updater_receives_plaintext_secrets(program: Program) -> None:
    config = program.secret(password="correct horse")
    assert program.set_target(Target(version="1", config=config)) == [UpdateState.SUCCEEDED]
    assert program.read("config.json") == '{"password":"correct horse"}'
    assert program.record.measured is not None
    assert program.record.measured.config == config
    assert "correct horse" not in (program.directory / "record.json").read_text()


def test_new_secret_triggers_an_update_and_a_tampered_secret_is_repaired(program: Program) -> None:
    program.set_target(Target(version="1", config=program.secret(password="correct horse")))
    assert program.set_target(Target(version="1", config=program.secret(password="hunter2"))) == [UpdateState.SUCCEEDED]
    program.write("config.json", '{"password": "changed by hand"}')
    program.now_s += 3600
    assert program.set_target(Target(version="1", config=program.secret(password="hunter3"))) == [UpdateState.SUCCEEDED]
    assert program.read("config.json") == '{"password":"hunter3"}'
    assert "changed by hand" not in (program.directory / "record.json").read_text()


def test_rollback_restores_the_previous_secrets(program: Program) -> None:
    program.write("config.json", '{"password": "of the installer", "token": "t"}')
    program.write("version", "1")
    program.write("broken", "2")
    wanted = Target(version="2", config=program.secret(password="correct horse", token="t"))
    assert program.set_target(wanted) == [UpdateState.ROLLED_BACK]
    assert program.read("config.json") == '{"password":"of the installer","token":"t"}'
    assert "of the installer" not in (program.directory / "record.json").read_text()


def test_secret_encrypted_for_another_key_changes_nothing(program: Program, tmp_path: Path) -> None:
    config = program.secret(password="correct horse")
    (tmp_path / "secrets.key").unlink()
    program.secrets.load_or_create_key()
    assert program.set_target(Target(version="1", config=config)) == [UpdateState.FAILED]
    reason = program.record.history[0].reason
    assert reason.startswith("stage: secret password was encrypted for key ")
    assert reason.endswith("set it again")


def test_a_secret_stays_secret_if_the_component_is_renamed_or_its_record_is_lost(program: Program) -> None:
    program.set_target(Target(version="1", config=program.secret(password="correct horse")))
    (program.directory / "record.json").write_text("{")
    for name in ("program", "renamed"):
        program.start(name)
        program.set_target(Target())
        assert program.record.measured is not None
        assert program.record.measured.config.startswith('{"password":"souverix-secret:')
