"""Gives the nodes of a fleet test scripts that run on the virtual clock.

Declarations, validation, masking and truncation are the real ones. Only the supervisor process is simulated, because
fleet tests start no processes.

    node = fleet.add_node("edge-1", settings=scripts.allow("edge-1"))
    scripts.add("edge-1", "clean", Behaviour(duration_s=30, exit_code=3), parameters={"path": {"default": "/tmp"}})
    ...
    assert [run.ending for run in scripts.runs] == [Ending.EXITED]
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from souverix.node.clock import wait_for_any
from souverix.node.errors import ScriptInterrupted
from souverix.node.scripts.protocol import Capture, Invocation, Outcome, Reply

_PARAMETER_PREFIX = "SOUVERIX_PARAM_"


class Ending(StrEnum):
    """How a run ended."""

    EXITED = "exited"
    TIMED_OUT = "timed out"
    CANCELLED = "cancelled"
    #: The agent stopped or crashed.
    KILLED = "killed"
    #: The service that ran the script stopped, while the agent kept running.
    INTERRUPTED = "interrupted"


@dataclass
class Run:
    """One start of a script. Times are on the monotonic clock, which no host's clock skew affects."""

    node: str
    script: str
    #: The values that the script received, including defaults.
    parameters: dict[str, str]
    start_s: float
    #: Both are None while the script runs.
    end_s: float | None = None
    ending: Ending | None = None


@dataclass(frozen=True, kw_only=True)
class Behaviour:
    """What a script does. It writes its output when it starts."""

    duration_s: float = 0.0
    exit_code: int = 0
    stdout: str = ""
    stderr: str = ""
    #: The text of the structured result.
    json: str = ""
    #: Whether the run ends with `ScriptInterrupted` after `duration_s`, as when the updater service restarts.
    is_interrupted: bool = False


class SimulatedScripts:
    """The simulated scripts of a fleet. Their files are in `directory`."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._behaviours: dict[Path, Behaviour | Callable[[Run], Behaviour]] = {}
        #: Every run so far, in the order of their starts.
        self.runs: list[Run] = []
        patch.setattr("souverix.node.scripts.runner.run_supervisor", self._supervise)

    def allow(self, node_id: str) -> dict[str, Any]:
        """Returns the agent settings that allow a node's scripts, to pass to `Fleet.add_node`."""
        return {"scripts.directories": [str(self._create_directory(node_id))]}

    def add(
        self,
        node_id: str,
        name: str,
        behaviour: Behaviour | Callable[[Run], Behaviour] | None = None,
        *,
        timeout_s: float = 300,
        read_only: bool = False,
        parameters: Mapping[str, Mapping[str, Any]] | None = None,
    ) -> None:
        """Installs or replaces a script, also on a running node.

        A callable `behaviour` is called at each start, within the agent's task. `parameters` has the tables of the
        declaration, such as `{"count": {"type": "integer", "default": 1}}`.
        """
        program = self._create_directory(node_id) / name
        program.touch(mode=0o700)
        declaration = {"description": f"Simulates {name}.", "timeout_s": timeout_s, "read_only": read_only}
        file = Path(f"{program}.toml")
        file.touch(mode=0o600)
        file.write_text(tomlkit.dumps(declaration | {"parameters": parameters or {}}))
        self._behaviours[program] = behaviour or Behaviour()

    def _create_directory(self, node_id: str) -> Path:
        for directory in (self._directory, self._directory / node_id):
            directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    async def _supervise(self, invocation: Invocation, cancelled: asyncio.Event) -> Reply:
        program = Path(invocation.program)
        parameters = {
            name.removeprefix(_PARAMETER_PREFIX).lower(): value
            for name, value in invocation.environment.items()
            if name.startswith(_PARAMETER_PREFIX)
        }
        self.runs.append(run := Run(program.parent.name, program.name, parameters, time.monotonic()))
        ending = Ending.KILLED
        try:
            behaviour = self._behaviours[program]
            behaviour = behaviour if isinstance(behaviour, Behaviour) else behaviour(run)
            await wait_for_any(cancelled, timeout_s=min(behaviour.duration_s, invocation.timeout_s))
            if cancelled.is_set():
                ending = Ending.CANCELLED
            elif behaviour.duration_s > invocation.timeout_s:
                ending = Ending.TIMED_OUT
            else:
                ending = Ending.INTERRUPTED if behaviour.is_interrupted else Ending.EXITED
        finally:
            run.end_s, run.ending = time.monotonic(), ending
        if ending is Ending.INTERRUPTED:
            raise ScriptInterrupted("the script was interrupted, because the service that ran it stopped")
        outcome = Outcome(
            exit_code=behaviour.exit_code if ending is Ending.EXITED else None,
            signal="" if ending is Ending.EXITED else "SIGTERM",
            timed_out=ending is Ending.TIMED_OUT,
            duration_s=run.end_s - run.start_s,
            stdout=Capture().append(behaviour.stdout.encode()),
            stderr=Capture().append(behaviour.stderr.encode()),
            json=Capture().append(behaviour.json.encode()),
        )
        return Reply(outcome=outcome)
