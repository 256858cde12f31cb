"""`config` edits the contexts file, which is shared with the Python client."""

import asyncio
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.client import Context
from tests.unit.cli.scripted import completions, ctl

TWO = """\
# Our controllers.
default = "global"

[contexts.global]
server = "127.0.0.1:1" # in the lab

[contexts.region-a]
server = "127.0.0.1:2"
principal = "user:alice"
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "contexts.toml"
    path.write_text(TWO)
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(path))
    return path


async def test_use_context_changes_only_the_default(file: Path) -> None:
    assert (await ctl("config", "use-context", "region-a")).exit_code == ExitCode.OK
    assert await asyncio.to_thread(file.read_text) == TWO.replace('default = "global"', 'default = "region-a"')
    assert (await ctl("config", "current-context")).out == "region-a\n"
    assert Context.load().server == "127.0.0.1:2"
    rows = (await ctl("config", "get-contexts")).out.splitlines()
    assert rows[1].split()[0] == "global"
    assert rows[2].split()[:3] == ["*", "region-a", "127.0.0.1:2"]
    assert (await ctl("config", "get-contexts", "-o", "name")).out == "global\nregion-a\n"


@pytest.mark.parametrize(
    "arguments",
    ["use-context attic", "delete-context attic", "set-context attic --server nowhere", "set-context global"],
)
async def test_invalid_input_changes_nothing(file: Path, arguments: str) -> None:
    assert (await ctl("config", *arguments.split())).exit_code == ExitCode.USAGE
    assert await asyncio.to_thread(file.read_text) == TWO


@pytest.mark.usefixtures("file")
async def test_environment_override_of_the_default_context_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOUVERIX_SERVER", "127.0.0.1:3")
    assert "SOUVERIX_SERVER overrides" in (await ctl("config", "use-context", "region-a")).err
    assert "SOUVERIX_SERVER is set" in (await ctl("config", "current-context")).err


async def test_the_first_context_creates_the_file_and_is_the_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(tmp_path / "new" / "contexts.toml"))
    monkeypatch.setenv("SOUVERIX_PRINCIPAL", "user:not-stored")
    monkeypatch.chdir(tmp_path)
    await ctl("config", "set-context", "a.b", "--server", "c1.example:1", "--tls", "keys", "--timeout", "1m")
    await ctl("config", "set-context", "other", "--server", "127.0.0.1:2")
    assert (await ctl("config", "current-context")).out == "a.b\n"
    assert Context.load("a.b") == Context(server="c1.example:1", tls=str(tmp_path / "keys"), timeout_s=60)


@pytest.mark.usefixtures("file")
async def test_set_context_keeps_the_other_fields() -> None:
    await ctl("config", "set-context", "region-a", "--principal", "", "--timeout", "5s")
    assert Context.load("region-a") == Context(server="127.0.0.1:2", timeout_s=5)


@pytest.mark.usefixtures("file")
async def test_a_server_name_cannot_be_derived_without_a_tls_context(monkeypatch: pytest.MonkeyPatch) -> None:
    command = ("config", "set-context", "zone", "--server", "127.0.0.1:3", "--domain", "zone")
    assert "mutually exclusive" in (await ctl(*command, "--server-name", "zone.example")).err
    assert "the trust domain is unknown" in (await ctl(*command)).err
    monkeypatch.setenv("SOUVERIX_SERVER", "127.0.0.1:4")
    assert "needs an existing context" in (await ctl(*command)).err


@pytest.mark.usefixtures("file")
async def test_deleting_the_default_context_unsets_the_default() -> None:
    assert "deleted the default context" in (await ctl("config", "delete-context", "global")).err
    assert (await ctl("config", "current-context")).exit_code == ExitCode.USAGE
    assert await completions("config use-context", "") == ["region-a"]
    assert await completions("get nodes --context", "re") == ["region-a"]


async def test_missing_contexts_file_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(tmp_path / "absent.toml"))
    for line in ("get nodes", "get nodes --context global", "config current-context"):
        assert "absent.toml (SOUVERIX_CONTEXTS) does not exist" in (await ctl(*line.split())).err
