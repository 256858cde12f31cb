"""Templated configuration files, with the real `files` updater and renderer."""

import errno
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.settings import Settings
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import RESTART_PREFIX, Target
from souverix.node.updates.states import UpdateState
from souverix.settings.declaration import from_table
from tests.unit.node.updates.delivered import ENVIRONMENT
from tests.unit.node.updates.soaking_node import GROUP, SOAK_S
from tests.unit.node.updates.templated_node import Host, config_json


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def test_values_are_optional_and_changing_them_reloads_the_release(host: Host) -> None:
    host.update(host.packed("2"))
    assert host.files() == {"app.conf": "port 1\n"}
    host.update(Target(config=config_json(port=2)))
    assert (host.path / "app/reloads").read_text() == "port 2\n"
    assert len(host.restarts) == 1
    host.update(Target(command=f"{RESTART_PREFIX}1"))
    assert len(host.restarts) == 2

    # A rollback names only the version, and keeps the values.
    host.update(host.packed("3", "listen {{ values.port }}"))
    assert host.files() == {"app.conf": "listen 2"}
    host.update(Target(version="2"))
    assert host.files() == {"app.conf": "port 2\n"}


@pytest.mark.parametrize("is_degraded", [False, True])
def test_value_for_another_site_causes_no_restart_or_reload(host: Host, is_degraded: bool) -> None:
    """Kamailio 5.6.3 (Debian 12) keeps its registrations in memory, so a needless restart dropped them all."""
    target = replace(host.packed("2", "{{ values.prefix[labels.site] }}"), labels={"site": "lyon"})
    host.update(target, config=config_json(prefix={"lyon": "0472", "oslo": "21"}))
    if is_degraded:
        (host.path / "app/worn").touch()

    host.update(target, config=config_json(prefix={"lyon": "0472", "oslo": "22"}))

    assert host.restarts == ["app 2"]
    assert not (host.path / "app/reloads").exists()


def test_rotated_secret_that_no_template_reads_reloads_the_component(host: Host) -> None:
    """Otherwise, the node would be in spec while the program still uses the old secret from `config.json`."""
    release = host.packed("2", "host {{ values.host }}\n")
    host.update(release, config=config_json(host="db", port=host.secret("old")))

    host.update(release, config=config_json(host="db", port=host.secret("new")))

    assert (host.path / "app/reloads").read_text() == "host db\n"


def test_failed_component_is_restarted_even_if_its_files_are_unchanged(host: Host) -> None:
    host.update(host.packed("2"))
    (host.path / "app/restart-due").touch()
    host.update(Target(config=config_json(port=1)))
    assert host.restarts == ["app 2", "app 2"]


def test_manual_edit_that_anticipates_an_update_is_still_reloaded(host: Host) -> None:
    host.update(host.packed("2"))
    (host.etc / "app.conf").write_text("port 2\n")
    host.update(Target(config=config_json(port=2)))
    assert (host.path / "app/reloads").read_text() == "port 2\n"


def test_secrets_are_not_world_readable_or_shown_in_validation_errors(host: Host) -> None:
    host.update(host.packed("2"), config=config_json(port=host.secret("sesame")))
    assert host.mode() == host.mode("../config.json") == 0o640
    failed = host.update(Target(config=config_json(port=host.secret("wrong-sesame"))), UpdateState.FAILED)
    assert failed.reason == "stage: configuration validation failed: app.conf:port [secret]"
    assert host.files() == {"app.conf": "port sesame\n"}
    assert "sesame" not in repr(host.record())
    host.update(Target(config=config_json(port=3)))
    assert host.mode() == host.mode("../config.json") == 0o644
    host.run_for(1)
    kept = (host.path / "components/app/generations").iterdir()
    assert not any("sesame" in path.read_text() for path in kept)


@pytest.mark.parametrize("quoting", ["env_quote", "shell_quote", "tojson", "b64encode"])
def test_quoted_secret_is_masked_in_validation_errors(host: Host, quoting: str) -> None:
    target = host.packed("2", f"wrong {{{{ values.port | {quoting} }}}}")
    failed = host.update(target, UpdateState.FAILED, config=config_json(port=host.secret("it's$esame")))
    assert failed.reason.partition("wrong ")[2].strip("'\"") == "[secret]"


def test_validation_includes_preexisting_files(host: Host) -> None:
    (host.etc / "own").write_text("wrong")
    (host.etc / "enabled").symlink_to(host.etc / "app.conf")
    reason = host.update(host.packed("2", "also wrong"), UpdateState.FAILED).reason
    assert "own:wrong" in reason
    assert "enabled:also wrong" in reason
    assert not host.restarts


def test_original_files_are_restored_when_no_longer_managed(host: Host) -> None:
    (host.etc / "a").write_bytes(b"\xff")
    (host.etc / "a").chmod(0o600)
    host.update(Target(config=config_json({"a": "ä", "sites/b": "b"})))
    assert (host.files(), host.mode("a")) == ({"a": "ä", "sites/b": "b"}, 0o600)
    host.update(Target(config=config_json()))
    assert (host.etc / "a").read_bytes() == b"\xff"
    assert not (host.etc / "sites/b").exists()


def test_failed_update_restores_the_original_files(host: Host) -> None:
    (host.etc / "app.conf").write_text("mine")
    host.update(host.packed("2", bad=""), UpdateState.ROLLED_BACK, config=config_json({"new": ""}))
    assert host.files() == {"app.conf": "mine"}


def test_failed_group_soak_restores_the_previous_files(tmp_path: Path) -> None:
    host = Host(tmp_path, *GROUP)
    host.update(host.packed("2"))
    new = replace(host.packed("3", "{{ labels.site }}"), attempt="a", soak_s=SOAK_S, group=GROUP)
    host.want(host.release("3", name="modem"), "modem")
    host.want(replace(new, labels={"site": "x"}))
    host.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED)
    assert host.files() == {"app.conf": "x"}
    host.kill("modem")
    host.start()
    host.reach(UpdateState.ROLLED_BACK, UpdateState.SUCCEEDED)
    assert host.files() == {"app.conf": "port 1\n"}


@pytest.mark.parametrize(
    ("prefixes", "reloads"),
    [({"lyon": "0472", "oslo": "22"}, ""), ({"lyon": "0478", "oslo": "21"}, "0478\n0472\n")],
    ids=["unchanged", "reloaded"],
)
def test_rollback_of_a_group_does_not_restart_a_healthy_member(tmp_path: Path, prefixes: object, reloads: str) -> None:
    host = Host(tmp_path, *GROUP)
    old_config = config_json(prefix={"lyon": "0472", "oslo": "21"})
    target = replace(host.packed("2", "{{ values.prefix[labels.site] }}\n"), labels={"site": "lyon"})
    host.update(target, config=old_config)
    (tmp_path / "app/reloads").touch()
    host.want(host.release("3", name="modem"), "modem")
    host.want(replace(target, config=config_json(prefix=prefixes), attempt="a", soak_s=SOAK_S, group=GROUP))
    host.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED)

    host.kill("modem")
    host.reach(UpdateState.ROLLED_BACK, UpdateState.SUCCEEDED)

    assert [restart for restart in host.restarts if restart.startswith("app")] == ["app 2"]
    assert (tmp_path / "app/reloads").read_text() == reloads
    assert (tmp_path / "app/config.json").read_text() == old_config


def test_only_labels_used_by_a_template_trigger_an_update(host: Host) -> None:
    target = host.packed("2", "{{ labels.site }}")
    assert "labels.site is missing" in host.update(target, UpdateState.FAILED, labels={}).reason
    for site in "xy":
        host.update(target, labels={"site": site})
        assert host.files() == {"app.conf": site}
    host.update(target, UpdateState.FAILED, labels={"site": "wrong"})
    for site in ("wrong", "y"):
        host.want(replace(target, labels={"site": site, "rack": "1"}))
        host.run_for(2)
    assert len(host.states()) == 4


def test_manual_changes_are_reported_and_corrected_only_for_a_desired_state(host: Host) -> None:
    target = Target(config=config_json(dict.fromkeys("abcde", "right")))
    host.update(target, command="1")
    (host.path / "outside").write_text("right")
    (host.etc / "a").write_text("edited")
    (host.etc / "b").chmod(0o755)
    for name in "cd":
        (host.etc / name).unlink()
    (host.etc / "d").symlink_to(host.path / "outside")
    host.run_for(31)
    measured = host.record().measured
    assert measured is not None
    assert measured.files is not None
    assert measured.files.changed_paths == tuple("abcd")
    host.update(target)
    assert host.files() == dict.fromkeys("abcde", "right")
    assert (host.mode("b"), (host.etc / "d").is_symlink()) == (0o644, False)


def test_no_file_is_written_outside_of_the_directory_or_over_a_program(host: Host) -> None:
    (host.etc / "up").symlink_to(host.path)
    (host.etc / "link").symlink_to(host.path / "marker")
    (host.etc / "program").touch(0o755)
    for path, cause in {
        "../../marker": "must be a relative path",
        str(host.path / "marker"): "must be a relative path",
        "up/marker": "Path contains a symlink",
        "link": "Path contains a symlink",
        "program": "templates cannot replace executables",
        "souverix.toml": "reserved for the release manifest",
    }.items():
        assert cause in host.update(Target(config=config_json({path: "x"})), UpdateState.FAILED).reason
    assert not (host.path / "marker").exists()
    assert not host.restarts


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        ("validate = ", "souverix.toml: line 1: not valid TOML at column 12: Invalid value"),
        ("files.a = { template = 'app.j2', mode = '0755' }", "neither executable"),
        ("files.a.template = 'other'", "the template other is not in the release"),
        ("files.a = { template = 'app.j2', owner = 'no-such' }", "user or group no-such"),
        ("policy_files = ['*']", "policies are not allowed to set file sites/a"),
    ],
)
def test_update_forbidden_by_the_manifest_changes_nothing(host: Host, manifest: str, cause: str) -> None:
    target = host.packed("2", **{"souverix.toml": manifest})
    assert cause in host.update(target, UpdateState.FAILED, config=config_json({"sites/a": ""})).reason
    assert (host.files(), host.restarts) == ({}, [])


def test_a_manifest_that_was_changed_on_the_node_is_not_run(host: Host) -> None:
    (host.path / "app/current").unlink()  # Preinstalled software may change its own files.
    host.update(host.packed("2"))
    (host.path / "app/current/souverix.toml").write_text(f"validate = 'touch {host.path}/marker'")
    assert "corrupt" in host.update(Target(config=config_json(port=2)), UpdateState.FAILED).reason
    assert not (host.path / "marker").exists()


def test_a_crash_between_two_files_loses_neither_the_update_nor_the_originals(host: Host) -> None:
    for name in "ab":
        (host.etc / name).write_text("mine")
    rename, target = os.rename, Target(config=config_json({"a": "new", "b": "new"}))

    def crash(old: str, new: str, **directories: int) -> None:
        rename(old, new, **directories)
        if host.files()["a"] == "new":
            raise SystemExit

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "rename", crash)
        with pytest.raises(SystemExit):
            host.update(target)
    assert host.files() == {"a": "new", "b": "mine"}
    host.start()
    host.update(target)
    assert host.files() == {"a": "new", "b": "new"}
    host.update(Target(config=config_json()))
    assert host.files() == {"a": "mine", "b": "mine"}


def test_a_full_disk_changes_no_file_and_the_update_waits(host: Host) -> None:
    target = Target(config=config_json({"a": "new", "b": "new"}))

    def fill_disk(*_: int) -> None:
        if len(host.files()) == 2:
            raise OSError(errno.ENOSPC, "full")

    host.want(target)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fchown", fill_disk)
        host.run_for(5)
    assert (host.files(), host.reason()) == ({}, f"{host.etc}/b: full")
    host.update(target)


@pytest.mark.parametrize("directory", ["/srv", "/srv/a", "/srv/a/releases", "/srv/b/x", "/etc/b/x"])
def test_config_directory_cannot_overlap_updater_or_component_directories(directory: str) -> None:
    components = {
        name: {"updater": "files", "environment": {"DIRECTORY": f"/srv/{name}"}} | own
        for name, own in (("a", {"config_directory": directory}), ("b", {"config_directory": "/etc/b"}))
    }
    with pytest.raises(ValueError, match="config_directory must not overlap"):
        from_table(Settings, {"components": components, "controllers": ["zone:1"]})


def test_template_code_is_not_loaded_without_templates(tmp_path: Path) -> None:
    program = f"""
import pathlib, sys, souverix.node.updates.__main__
from tests.unit.node.updates.soaking_node import Node, UpdateState
node = Node(pathlib.Path({str(tmp_path)!r}))
node.want(node.release("2"))
node.reach(UpdateState.SOAKING)
print(*sys.modules)
"""
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True)
    for package in ("souverix.manifest", "souverix.templates", "updates.config_files", "jinja2"):
        assert package not in loaded


def test_root_does_not_run_a_manifest_that_other_users_can_replace(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    (host.path / "app").chmod(0o777)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "cannot be trusted" in host.update(host.packed("2"), UpdateState.FAILED).reason


def test_templates_stored_by_a_previous_process_are_rendered(host: Host) -> None:
    (host.path / "app/config.json").write_text(config_json({"a": "new"}))
    host.update(Target(config=config_json({"a": "new"})))
    assert host.files() == {"a": "new"}


def test_failed_reload_is_rolled_back_with_a_restart(host: Host) -> None:
    host.update(host.packed("2"))
    (host.path / "app/reloads").mkdir()
    host.update(Target(config=config_json(port=2)), UpdateState.ROLLED_BACK)
    assert (host.files(), len(host.restarts)) == ({"app.conf": "port 1\n"}, 2)


def test_release_that_fails_its_soak_after_a_label_change_is_not_reinstalled(host: Host) -> None:
    target = host.packed("2", "{{ labels.site }}")
    host.want(replace(target, attempt="a", soak_s=SOAK_S, labels={"site": "x"}))
    host.reach(UpdateState.SOAKING)
    host.want(replace(target, labels={"site": "y"}))
    host.run_for(1)
    host.kill()
    host.reach(UpdateState.ROLLED_BACK)
    host.run_for(3)
    assert host.restarts == ["app 2", "app 1"]


def test_new_files_do_not_prove_that_the_updater_has_applied_them(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    target, updater = host.packed("2", "{{ labels.site }}"), host.path / "updater"
    host.update(target, labels={"site": "x"})
    updater.write_text('#!/bin/sh\n[ "$1" != apply ] && exec "$SOUVERIX_UPDATERS/files" "$1"\n')
    updater.chmod(0o755)
    monkeypatch.setattr(ComponentSettings, "program", updater)
    host.update(target, UpdateState.ROLLED_BACK, labels={"site": "y"})
    assert host.files() == {"app.conf": "x"}


def test_secrets_are_masked_before_the_reason_is_truncated(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ENVIRONMENT, "CHECK", "! grep -s port config/app.conf")
    host.start()
    token = host.secret("sesame" * 100)
    failed = host.update(host.packed("2"), UpdateState.ROLLED_BACK, config=config_json(port=token))
    assert failed.reason == "health check failed: port [secret]"
