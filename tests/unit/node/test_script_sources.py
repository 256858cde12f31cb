"""Declarations, parameters, and the places from which a node runs scripts."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import tomlkit

from souverix.node.diagnosis.check import find_config_warnings
from souverix.node.errors import CommandRejected
from souverix.node.scripts import service
from souverix.node.scripts.protocol import Invocation, Operation, Request
from souverix.node.scripts.sources import ScriptSources
from souverix.node.settings import DecommissioningSettings, Settings
from souverix.node.updates.declaration import ScriptSettings, UpdaterServiceSettings
from souverix.scripts import MAX_PROBLEMS, MAX_SCRIPTS
from tests.support.builders.scripts import write_script

PARAMETERS = {
    "text": {},
    "count": {"type": "integer", "default": -3},
    "force": {"type": "boolean", "default": False},
    "mode": {"type": "choice", "choices": ["fast", "slow"], "default": "fast"},
}


def get_sources(*directories: Path) -> ScriptSources:
    settings = ScriptSettings(directories=tuple(map(str, directories)))
    return ScriptSources(UpdaterServiceSettings(scripts=settings), Path("/nowhere"))


def prepare(sources: ScriptSources, name: str = "test", **fields: Any) -> Invocation:
    return sources.prepare(Request(operation=Operation.RUN, script=name, **fields))[1]


def test_values_and_defaults_become_variables(tmp_path: Path) -> None:
    write_script(tmp_path, "test", parameters=PARAMETERS)
    environment = prepare(get_sources(tmp_path), parameters={"text": "", "mode": "slow"}).environment
    assert [environment[f"SOUVERIX_PARAM_{name.upper()}"] for name in PARAMETERS] == ["", "-3", "false", "slow"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({}, "parameter text is required"),
        ({"text": "", "TEXT": ""}, r"unknown parameter .TEXT. \(declared: text, count, force, mode\)"),
        ({"text": "a\0b"}, "without NUL"),
        ({"text": "é" * 2049}, "at most 4096 bytes"),
        *(({"text": "", "count": count}, "an integer") for count in ("", "010", "1\n", "+1", "-0", "٣", "9" * 19)),
        ({"text": "", "force": "yes"}, "true or false"),
        ({"text": "", "mode": "fast "}, "one of fast, slow"),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_invalid_values_are_rejected(tmp_path: Path, values: dict[str, str], message: str) -> None:
    write_script(tmp_path, "test", parameters=PARAMETERS)
    with pytest.raises(CommandRejected, match=message):
        prepare(get_sources(tmp_path), parameters=values)


def test_a_read_only_command_runs_only_read_only_scripts(tmp_path: Path) -> None:
    write_script(tmp_path, "test")
    program = write_script(tmp_path, "look", read_only=True)
    assert prepare(get_sources(tmp_path), "look", read_only=True).program == str(program)
    with pytest.raises(CommandRejected, match="not declared read-only"):
        prepare(get_sources(tmp_path), read_only=True)


@pytest.mark.parametrize("name", ["../test", "./inner", "/bin/sh", "helper", "inner.toml", "", "inner\0"])
def test_a_name_selects_only_a_declared_script(tmp_path: Path, name: str) -> None:
    write_script(tmp_path, "test")
    write_script(tmp_path / "allowed", "inner")
    (tmp_path / "allowed/helper").touch(mode=0o755)
    with pytest.raises(CommandRejected, match="is not available on this node"):
        prepare(get_sources(tmp_path / "allowed"), name)


@pytest.mark.parametrize(
    ("declaration", "message"),
    [
        ("", "description is required"),
        ("description =", "not valid TOML"),
        ("#" * 9000, "larger than 8192 bytes"),
        ("description = 'a'\nreadonly = true", "unknown setting readonly"),
        ("description = 'a'\ntimeout_s = 3601", "at most 3600"),
        (f"description = 'a'\ntimeout_s = {10**400}", "must be a number"),
        ("description = 'a'\nparameters.Name = {}", "lower-case letters"),
        ("description = 'a'\nparameters.a.type = 'list'", "one of string, integer, boolean, choice"),
        ("description = 'a'\nparameters.a.type = 'choice'", "and choices, or neither"),
        ("description = 'a'\nparameters.a.choices = ['b']", "and choices, or neither"),
        ("description = 'a'\nparameters.a = {type = 'integer', default = 'b'}", "parameters.a.default is"),
    ],
    ids=lambda value: value[-24:],
)
def test_an_invalid_declaration_is_explained_and_hides_no_other_script(
    tmp_path: Path, declaration: str, message: str
) -> None:
    write_script(tmp_path, "good")
    write_script(tmp_path, "test").with_suffix(".toml").write_text(declaration)
    catalog = get_sources(tmp_path).list_scripts()
    assert [script.name for script in catalog.scripts] == ["good"]
    assert f"{tmp_path}/test.toml" in catalog.problems[0]
    assert message in catalog.problems[0]
    with pytest.raises(CommandRejected, match=message):
        prepare(get_sources(tmp_path))


def test_unusable_files_and_directories_are_explained(tmp_path: Path) -> None:
    write_script(tmp_path, "a").chmod(0o644)
    write_script(tmp_path, "b").unlink()
    write_script(tmp_path, os.fsdecode(b"c\xff"), description="Has a name that is not UTF-8.")
    os.mkfifo(tmp_path / "d.toml", 0o600)
    write_script(tmp_path / "second", "a")
    problems = get_sources(tmp_path, tmp_path / "second", tmp_path / "missing").list_scripts().problems
    expected = ("is hidden by", "missing: No such", "not executable", "b: No such", "c?: a name", "not a regular file")
    for problem, text in zip(problems, expected, strict=True):
        assert text in problem


def test_the_check_command_warns_about_scripts(tmp_path: Path) -> None:
    write_script(tmp_path, "test").chmod(0o644)
    [warning] = find_config_warnings(
        Settings(state_dir="/nowhere", scripts=ScriptSettings(directories=(str(tmp_path),)))
    )
    assert "test is not executable" in warning.message


def test_the_check_command_warns_about_crlf_in_scripts_and_hooks(tmp_path: Path) -> None:
    write_script(tmp_path, "unix")
    program = write_script(tmp_path, "windows")
    program.write_bytes(b"#!/bin/sh\r\ntrue\r\n")
    settings = Settings(
        state_dir="/nowhere",
        scripts=ScriptSettings(directories=(str(tmp_path),)),
        decommissioning=DecommissioningSettings(wipe_data=str(program)),
    )
    assert [warning.message.partition(" has CRLF")[0] for warning in find_config_warnings(settings)] == [
        f"decommissioning.wipe_data: {program}",
        f"scripts.directories: {program}",
    ]


def test_home_is_that_of_the_user_and_is_not_inherited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_script(tmp_path, "test")
    monkeypatch.setenv("HOME", "/inherited")
    monkeypatch.setattr("pwd.getpwuid", lambda _: SimpleNamespace(pw_dir="/home/agent"))
    assert prepare(get_sources(tmp_path)).environment["HOME"] == "/home/agent"
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert prepare(get_sources(tmp_path)).environment["HOME"] == "/"


def test_the_catalogue_is_bounded(tmp_path: Path) -> None:
    for number in range(MAX_SCRIPTS + 1):
        write_script(tmp_path, f"good-{number}")
        (tmp_path / f"bad-{number}.toml").touch()
    catalog = get_sources(tmp_path).list_scripts()
    assert (len(catalog.scripts), len(catalog.problems)) == (MAX_SCRIPTS, MAX_PROBLEMS)
    assert "more than 128 scripts" in catalog.problems[0]


@pytest.mark.parametrize("path", ["parent", "parent/scripts", "parent/scripts/test", "parent/scripts/test.toml"])
@pytest.mark.parametrize("mode", [0o775, 0o757])
def test_a_script_that_other_users_can_replace_is_ignored(tmp_path: Path, path: str, mode: int) -> None:
    write_script(tmp_path / "parent/scripts", "test")
    (tmp_path / "parent").chmod(0o755)
    (tmp_path / path).chmod(mode)
    with pytest.raises(CommandRejected, match=f"{path} is writable by group or others"):
        prepare(get_sources(tmp_path / "parent/scripts"))


def test_a_script_of_another_user_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = write_script(tmp_path, "test")
    if os.geteuid() == 0:
        os.chown(program, 1, 1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(CommandRejected, match="belongs to another user"):
        prepare(get_sources(tmp_path))


@pytest.mark.parametrize("route", ["directly", "by a symlink into it", "by a symlink in it", "by the executable"])
@pytest.mark.parametrize(
    ("directory", "writer"),
    [
        *((name, "the agent") for name in ("state", "tls", "secrets")),
        *((name, "a policy") for name in ("state-updates", "applications", "component", "rendered")),
    ],
)
def test_the_service_ignores_scripts_that_the_agent_or_a_policy_can_replace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, directory: str, writer: str, route: str
) -> None:
    def load(scripts: Path) -> ScriptSources:
        component = {"config_directory": f"{tmp_path}/rendered", "environment": {"DIRECTORY": f"{tmp_path}/component"}}
        settings = {
            "tls": f"{tmp_path}/tls",
            "secrets_directory": f"{tmp_path}/secrets",
            "applications": {"directory": f"{tmp_path}/applications"},
            "components": {"app": {"updater": "files", **component}},
            "scripts": {"directories": [str(scripts)]},
        }
        (tmp_path / "node.toml").write_text(tomlkit.dumps(settings))
        return service.load_sources(tmp_path / "node.toml", tmp_path / "state")

    monkeypatch.setattr(service, "_SANDBOX_DIRECTORIES", ())  # The test's files may be in /dev/shm.
    trusted, untrusted, link = tmp_path / "trusted", tmp_path / directory, tmp_path / "link"
    program = write_script(trusted, "test")
    write_script(untrusted, "test")
    (tmp_path / "alias").symlink_to("trusted/../trusted")
    assert prepare(load(tmp_path / "alias"))

    scripts = {"directly": untrusted, "by the executable": trusted}.get(route, link)
    if route == "by a symlink into it":
        link.symlink_to(directory)
    elif route == "by a symlink in it":
        link.symlink_to(untrusted / "back")
        (untrusted / "back").symlink_to(trusted)
    elif route == "by the executable":
        program.unlink()
        program.symlink_to(untrusted / "test")
    with pytest.raises(CommandRejected, match=f"{writer} can write to {untrusted}$"):
        prepare(load(scripts))
