"""All forms use console wording and cannot access the console's host."""

import builtins
import io
import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from souverix.cli.kinds import all_resources
from souverix.client import AsyncClient, BadInput, ClientError, Context, WaitedTooLong
from souverix.console.catalog import ACTIONS
from souverix.console.forms import runner
from souverix.console.forms.action import Field, FormAction
from souverix.console.forms.command_line import CommandLine
from souverix.console.resources.actions import build_resource_action

_NAMES = [f"{verb}-{word}" for word in all_resources() for verb in ("create", "edit", "delete")]
FORMS = {name: action for name in _NAMES if (action := build_resource_action(name))} | ACTIONS


class Offline(AsyncClient):
    """Aborts a command at its first RPC, by which time it has read its input."""

    async def call(self, request: Any) -> Any:
        raise ClientError("offline")

    async def fetch_all(self, request: Any, limit: int = 0) -> Any:
        raise ClientError("offline")


async def test_no_field_of_any_form_opens_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    marker, opened = tmp_path / "marker", list[str]()
    marker.write_text("{}")

    def watched(real: Any, path: Any, *args: Any, **more: Any) -> Any:
        opened.append(str(path))
        return real(path, *args, **more)

    for module in (builtins, io, os):
        monkeypatch.setattr(module, "open", partial(watched, module.open))
    client = Offline(Context(server="127.0.0.1:1"))
    for action in FORMS.values():
        line = CommandLine(action)
        valid = {name: ["a"] for name in line.fields if name not in line.options}
        valid["name"] = ["a/b" if "/" in (line.verb.params[0].metavar or "") else "a"]
        for name in filter(line.is_required, line.fields.keys() & line.options):
            valid[name] = [getattr(line.options[name].type, "choices", ["1h"])[0]]
        for name in {*line.fields, *(flag.lstrip("-") for flag in line.flags)}:
            values = [f"{marker}", f"a={marker}"]
            for value in values + [f"@{marker}", f"--file={marker}"] * (name in line.fields):
                with suppress(ClientError):
                    if (runs := line.build_runs({**valid, name: [value]})) != line.build_runs(valid):
                        await runner.run_command(client, line, runs, {})
            assert str(marker) not in opened, (action.command, name)
    # The same watch does see a file that a command reads.
    with suppress(ClientError):
        await runner.run_command(client, CommandLine(FORMS["create-job"]), {"": ["a/b", f"--file={marker}"]}, {})
    assert str(marker) in opened


@pytest.mark.parametrize("name", ["file", "config-file", "secret", "server", "context", "otlp-endpoint", "yes"])
def test_form_cannot_expose_an_option_that_accesses_the_host(name: str) -> None:
    with pytest.raises(TypeError, match=name):
        CommandLine(FormAction("", "", "create policy {name}", [Field(name)]))


@pytest.mark.parametrize("command", ["edit policy", "create image", "bundle import", "get nodes"])
def test_a_form_cannot_run_a_command_that_needs_the_host_or_has_no_dry_run(command: str) -> None:
    with pytest.raises(TypeError):
        CommandLine(FormAction("", "", f"{command} {{name}}"))


@pytest.mark.parametrize("name", ["--server=x", "nodes/--server=x", "nodes/ -h"])
def test_a_name_cannot_become_an_option(name: str) -> None:
    with pytest.raises(BadInput, match="dash"):
        CommandLine(FORMS["ping"]).build_runs({"name": [name]})


async def test_no_request_is_sent_after_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "MAX_RUN_S", 0)
    with pytest.raises(WaitedTooLong):
        await runner.run_command(Offline(Context(server="127.0.0.1:1")), CommandLine(FORMS["ping"]), {"a": ["a"]}, {})


@pytest.mark.parametrize("write_id", ["", "confirmed"], ids=["preview", "write"])
async def test_only_a_write_that_times_out_has_an_unknown_outcome(write_id: str) -> None:
    client = AsyncMock(call=AsyncMock(side_effect=TimeoutError))
    with pytest.raises(WaitedTooLong) as failure:
        await runner.run_command(client, CommandLine(FORMS["ping"]), {"a": ["a"]}, {}, write_id)
    assert failure.value.outcome_unknown == bool(write_id)


def test_no_form_mentions_the_command_line() -> None:
    for action in FORMS.values():
        for text in (action.description, *(f"{field.label} {field.hint}" for field in action.fields)):
            assert not re.search("--|`|souverixctl|stdin|Repeatable|exit code", text)
