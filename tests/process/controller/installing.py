"""Runs `souverix-controller init` in the test's process."""

from pathlib import Path

from click.testing import CliRunner

from controller.install.init import init_command


def init(directory: Path, *options: str, code: int = 0) -> str:
    """Installs the domain `global` into `directory`, asserts the exit code, and returns standard error."""
    arguments = [
        *("global", "--trust-domain=fleet.example", "--admin=alice", "--host=localhost"),
        *(f"--config-dir={directory}", f"--data-root={directory}"),
        *(f"--backup-dir={directory / 'backups'}", f"--offline-dir={directory / 'offline'}"),
    ]
    result = CliRunner().invoke(init_command, [*arguments, *options], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.stderr
