"""A federation that an operator reaches with the command line."""

from typing import Any

from controller.replica.replica import Replica
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from souverix.cli.exit_codes import ExitCode
from tests.unit.cli.scripted import CliResult, ctl
from tools.lab.layout import DomainPlan

ZONE = "edge-a1"
ADMIN, OPERATOR = "user:root", "user:bob"
ROOT = DomainPlan("global", kind="global", level="global", log="sqlite")


class OperatorCli:
    """Runs the CLI as a zone operator against a controller with RBAC."""

    def __init__(self, replica: Replica, address: str) -> None:
        self.replica = replica
        self._server = ("--server", address)

    async def run(self, *words: str, by: str = OPERATOR) -> CliResult:
        return await ctl(*words, *self._server, "--principal", by)

    async def done(self, *words: str) -> None:
        result = await self.run(*words, by=ADMIN)
        assert result.exit_code == ExitCode.OK, result.err

    async def write(self, subject: str, aspect: str, body: Any) -> None:
        key = Key(ZONE, subject, ASPECTS[aspect])
        await self.replica.journal().submit(lambda p: p.write(*key, body, principal="node:x"))
