import stat
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from controller import app
from controller.config.sections import ControllerConfig
from controller.diagnosis.commands import check_command
from controller.eventlog.errors import LogRequestRejected
from controller.main import EXIT_CONFIG, EXIT_TEMPFAIL, main
from souverix.version import FEATURE_LEVEL
from tests.unit.controller.genesis_files import genesis_dir as genesis_dir
from tests.unit.controller.genesis_files import invoke


def test_a_key_is_readable_by_its_owner_only_and_never_overwritten(genesis_dir: Path) -> None:
    path = genesis_dir / "root.pem"
    before = path.read_bytes()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    again = invoke("keygen", "--out", path)
    assert again.exit_code == 1
    assert "nothing was changed" in again.output
    assert path.read_bytes() == before


def test_keygen_prints_only_the_key_and_suggests_the_feature_level(tmp_path: Path) -> None:
    result = invoke("keygen", "--out", tmp_path / "child.pem")
    assert len(bytes.fromhex(result.stdout)) == 32
    assert f"--feature-level {FEATURE_LEVEL}" in result.stderr


def test_genesis_is_never_overwritten_and_a_missing_key_is_reported(genesis_dir: Path) -> None:
    arguments = ("--controller", "c", "--key", genesis_dir / "global.pem", "--out", genesis_dir / "genesis.bin")
    before = (genesis_dir / "genesis.bin").read_bytes()
    again = invoke("genesis", "--root-key", genesis_dir / "root.pem", *arguments)
    assert again.exit_code == 1
    assert (genesis_dir / "genesis.bin").read_bytes() == before
    missing = invoke("genesis", "--root-key", genesis_dir / "none.pem", *arguments)
    assert missing.exit_code == 1
    assert "none.pem" in missing.output


@pytest.mark.parametrize("command", ["check", "run"])
def test_configuration_error_has_its_own_exit_code(genesis_dir: Path, command: str) -> None:
    path = genesis_dir / "global.toml"
    path.write_text(path.read_text().replace('kind = "sqlite"', 'kind = "paper"'))
    result = invoke(command, "--config", path)
    assert result.exit_code == EXIT_CONFIG
    assert "log.kind is 'paper'" in result.output
    missing = invoke(command, "--config", genesis_dir / "nowhere.toml")
    assert missing.exit_code == (EXIT_TEMPFAIL if command == "run" else EXIT_CONFIG)
    assert "nowhere.toml" in missing.output


@pytest.mark.parametrize(
    ("error", "text", "code"),
    [
        (LogRequestRejected("the log is of another version"), "event log error: the log is of another", 1),
        (OSError(28, "No space left on device"), "No space left", EXIT_TEMPFAIL),
    ],
)
def test_runtime_failure_is_not_reported_as_a_configuration_error(
    genesis_dir: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, text: str, code: int
) -> None:
    async def fail(_: ControllerConfig, file: Path) -> None:
        raise error

    monkeypatch.setattr(app, "serve", fail)
    result = invoke("run", "--config", genesis_dir / "global.toml")
    assert result.exit_code == code
    assert text in result.output


def test_an_etcd_binary_given_on_the_command_line_is_used(genesis_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[ControllerConfig] = []

    async def note(config: ControllerConfig, file: Path) -> None:
        seen.append(config)

    monkeypatch.setattr(app, "serve", note)
    path = genesis_dir / "global.toml"
    assert invoke("run", "--config", path, "--etcd-binary", "/opt/etcd").exit_code == 0
    assert invoke("run", "--config", path).exit_code == 0
    assert [config.log.etcd_binary for config in seen] == ["/opt/etcd", "etcd"]


def test_unknown_log_level_is_rejected_with_the_valid_levels(genesis_dir: Path) -> None:
    result = invoke("run", "--config", genesis_dir / "global.toml", "--log-level", "loud")
    assert result.exit_code == 2
    assert "warning" in result.output


def test_listed_summaries_match_the_commands() -> None:
    context = click.Context(main)
    for name, listed in main.commands.items():
        _, command, _ = main.resolve_command(context, [name])
        assert command is not None
        for limit in (45, 200):  # The completion limit, and a length that no summary reaches.
            assert listed.get_short_help_str(limit) == command.get_short_help_str(limit)


def test_check_finds_the_only_controller_of_a_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.diagnosis.commands.SETTINGS_DIRECTORY", tmp_path)
    (tmp_path / "node.toml").write_text('controllers = ["hq:7443"]')
    (tmp_path / "zone-1.toml").write_text("[controller]\nbroken")
    assert "zone-1.toml" in CliRunner().invoke(check_command).output
    (tmp_path / "zone-2.toml").write_text("[controller]")
    assert "--config is required" in CliRunner().invoke(check_command).output
