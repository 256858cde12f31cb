"""Real processes on hosts that `init` and `join` have set up. All hosts have the DNS name localhost."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests import forked_programs
from tools.lab.processes import RunningProcess, free_port
from tools.lab.waiting import wait_until

Ran = subprocess.CompletedProcess[str]


class Fleet:
    """Hosts are directories. The test starts the programs that systemd would."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, RunningProcess] = {}
        self.ports: dict[str, int] = {}

    def run(self, module: str, *words: str | Path, code: int | None = 0) -> Ran:
        environment = {
            **os.environ,
            "SOUVERIX_CONTEXTS": str(self.directory / "ctl" / "contexts.toml"),
        }
        ran = forked_programs.run([sys.executable, "-m", module, *words], environment)
        assert code in (None, ran.returncode), ran.stdout + ran.stderr
        return ran

    def ctl(self, *words: str | Path, code: int | None = 0) -> Ran:
        return self.run("souverix.cli.main", *words, code=code)

    def install(self, host: str, *words: str | Path, code: int = 0) -> Ran:
        """Runs `init` or `join` on a host."""
        options: list[str | Path] = ["--host", "localhost"]
        for option in ("--port", "--enrollment-port"):
            port = self.ports.setdefault(host + option, free_port(self.ports.values()))
            options += [option, str(port)]
        for option in ("--config-dir", "--data-root", "--backup-dir"):
            options += [option, self.directory / host / option.strip("-")]
        return self.run("controller.main", *words, *options, code=code)

    def settings(self, domain: str) -> Path:
        return self.directory / domain / "config-dir" / f"{domain}.toml"

    def start(
        self,
        name: str,
        module: str = "controller.main",
        config: Path | None = None,
        verb: str = "run",
    ) -> None:
        command = [
            sys.executable,
            "-m",
            module,
            verb,
            "--config",
            str(config or self.settings(name)),
        ]
        self.processes[name] = forked_programs.start_process(self.directory, name, command)

    def token(self, name: str, *words: str) -> Path:
        """Creates a token, as soon as the domain's controller is linked."""
        file = self.directory / f"{name}.token"
        command = ("create", "token", *words, "--out", str(file))
        wait_until(lambda: self.ctl(*command, code=None).returncode == 0, f"a token for {name}")
        return file

    def files(self, host: str) -> dict[Path, bytes]:
        return {
            path: path.read_bytes()
            for path in (self.directory / host).rglob("*.*")
            if path.is_file()
        }
