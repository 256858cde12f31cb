"""Runs the real `souverixctl` and `souverix-controller`, as a user does."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR
from tools.lab.waiting import DEADLINE_S


@dataclass
class CtlOutput:
    """The result of one run."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """Returns the standard output, which must be one JSON document."""
        return json.loads(self.out)


class Ctl:
    """Runs the program with one controller."""

    def __init__(self, server: str, **environment: str) -> None:
        self.server = server
        self._more = environment

    @classmethod
    def at(
        cls, federation: LocalFederation, domain: str, user: str = OPERATOR, of: str = "", **environment: str
    ) -> Ctl:
        """Returns the program as a user runs it against a domain. See `LocalFederation.context`."""
        context = federation.context(domain, user, of)
        defaults = {"SOUVERIX_PRINCIPAL": context.principal, "SOUVERIX_TIMEOUT": f"{DEADLINE_S:.0f}s"}
        if context.tls:
            defaults |= {"SOUVERIX_TLS": context.tls, "SOUVERIX_SERVER_NAME": context.server_name}
        return cls(context.server, **defaults | environment)

    def __call__(self, *arguments: str | Path, code: int = 0) -> CtlOutput:
        """Runs the program, and asserts its exit code."""
        printed = self.run(*arguments)
        assert printed.code == code, printed
        return printed

    def run(self, *arguments: str | Path) -> CtlOutput:
        """Runs the program without checking its exit code."""
        finished = forked_programs.run(self._command(*arguments), self._environment())
        printed = CtlOutput(finished.returncode, finished.stdout, finished.stderr)
        assert "Traceback" not in printed.err, printed
        return printed

    def start(self, *arguments: str | Path) -> subprocess.Popen[str]:
        """Starts the program in the background, for example for a watch."""
        return subprocess.Popen(
            self._command(*arguments),
            env=self._environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )

    def _command(self, *arguments: str | Path) -> list[str]:
        return [sys.executable, "-m", "souverix.cli.main", *map(str, arguments)]

    def _environment(self) -> dict[str, str]:
        kept = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
        return kept | {
            "SOUVERIX_SERVER": self.server,
            "SOUVERIX_PRINCIPAL": "user:operator",
            "COLUMNS": "200",
            **self._more,
        }


def run_controller(*arguments: str | Path, code: int = 0) -> CtlOutput:
    """Runs a `souverix-controller` command, and asserts its exit code."""
    result = forked_programs.run([sys.executable, "-m", "controller.main", *arguments])
    assert result.returncode == code, result
    return CtlOutput(result.returncode, result.stdout, result.stderr)
