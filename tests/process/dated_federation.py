"""Controllers with wrong clocks."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools.lab.federation import LocalFederation
from tools.lab.processes import RunningProcess


@dataclass(slots=True)
class DatedFederation(LocalFederation):
    """A federation whose controllers may be told another date, each its own."""

    bent: set[str] = field(default_factory=set)

    def set_ahead(self, domain: str, ahead_s: int) -> None:
        """Sets the clock of a domain's controller so far ahead."""
        staged = self._ahead(domain).with_suffix(".new")
        staged.write_text(str(ahead_s))
        staged.replace(self._ahead(domain))

    def _ahead(self, domain: str) -> Path:
        return self.directory / f"{domain}.ahead"

    def _start(
        self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> RunningProcess:
        domain = name.partition("/")[0]
        if any(plan.domain == domain for plan in self.plans):
            if not self._ahead(domain).exists():
                self.set_ahead(domain, 0)
            python, module = command[0], command[3:]
            assert list(command[:3]) == [sys.executable, "-P", "-m"]
            command = [python, "-m", "tests.process.bent_clock", str(self._ahead(domain)), *module]
        # Two arguments: a dataclass with slots is another class than the one that `super` alone would find.
        return super(DatedFederation, self)._start(name, command, environment)
