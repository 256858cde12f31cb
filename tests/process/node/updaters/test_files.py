"""The `files` updater, with real archives."""

import json
import os
import random
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support.processes.starter import ProcessStarter
from tests.support.small_disk import MIB, SmallDisk, can_mount
from tests.unit.node.updaters.updater_harness import NOT_NOW, REFUSED, UPDATERS, Target, Updater, write_config

# "Starting" the test component records the release and configuration that it would read.
RESTART = 'cat "$DIRECTORY/current/program" "$DIRECTORY/config.json" > "$DIRECTORY/running"'


def archive(directory: Path, version: str, *, size: int = 10) -> Path:
    """Builds a release whose file `program` contains its version."""
    content = directory / f"content-{version}"
    content.mkdir(parents=True)
    content.joinpath("program").write_text(version)
    content.joinpath("data").write_bytes(random.randbytes(size))
    path = directory / f"{version}.tar"
    with tarfile.open(path, "w:gz" if version.endswith("gz") else "w") as tar:
        tar.add(content, ".")
    return path


@pytest.fixture
def old(tmp_path: Path) -> Target:
    return Target("1.0", archive(tmp_path, "1.0"), write_config(tmp_path / "old.json", level=1))


@pytest.fixture
def new(tmp_path: Path) -> Target:
    return Target("2.0", archive(tmp_path, "2.0"), write_config(tmp_path / "new.json", level=2))


@pytest.fixture
def workdir(tmp_path: Path) -> Path:
    path = tmp_path / "a place with spaces"
    path.mkdir()
    return path


@pytest.fixture
def updater(workdir: Path, old: Target) -> Updater:
    """The updater of a component that runs the old version."""
    updater = Updater(UPDATERS / "files", workdir, {"DIRECTORY": str(workdir), "RESTART": RESTART})
    updater.do("stage", "apply", "commit", target=old)
    return updater


def read_running_marker(place: Path) -> str:
    return place.joinpath("running").read_text()


def releases(place: Path) -> list[str]:
    return sorted(path.parent.name for path in place.glob("releases/**/program"))


def test_a_new_component_has_no_version(workdir: Path) -> None:
    updater = Updater(UPDATERS / "files", workdir, {"DIRECTORY": str(workdir)})
    assert updater.inspect() == {"health": "ok"}


def test_update_installs_the_new_release(updater: Updater, workdir: Path, new: Target) -> None:
    updater.do("stage", target=new)
    assert updater.inspect()["version"] == "1.0"
    updater.do("apply", target=new)
    assert updater.inspect() == {
        "version": "2.0",
        "digest": new.digest,
        "config_file": str(workdir / "config.json"),
        "health": "ok",
    }
    assert read_running_marker(workdir) == '2.0{"level": 2}'
    updater.do("commit", target=new)
    assert releases(workdir) == ["1.0", "2.0"]


def test_rollback_restores_the_previous_release(updater: Updater, workdir: Path, old: Target, new: Target) -> None:
    updater.do("stage", "apply", target=new)
    updater.do("rollback", target=old)
    assert updater.inspect()["version"] == "1.0"
    assert read_running_marker(workdir) == '1.0{"level": 1}'


def test_a_bad_first_configuration_is_removed(updater: Updater, workdir: Path, new: Target) -> None:
    updater.environment["RESTART"] = "ls > running"
    updater.do("stage", "apply", target=new)
    updater.do("rollback", target=Target("1.0"))
    assert "config.json" in read_running_marker(workdir)
    assert updater.call("rollback", Target("1.0"), SOUVERIX_REMOVE_CONFIG="1") == (0, "")
    assert "config.json" not in read_running_marker(workdir)
    assert "config_file" not in updater.inspect()


def test_previous_release_survives_failed_updates_and_repairs(
    updater: Updater, workdir: Path, old: Target, new: Target, tmp_path: Path
) -> None:
    updater.do("stage", "apply", "commit", target=new)
    for bad in ("2.1", "1.0"):
        updater.do("stage", "apply", target=Target(bad, archive(tmp_path / "bad", bad)))
        updater.do("rollback", target=new)
    updater.do("stage", "apply", "commit", target=new)
    assert updater.call("stage", Target("1.0"), SOUVERIX_DIGEST=new.digest)[0] == NOT_NOW
    updater.do("stage", "apply", "commit", target=Target("1.0"))
    assert updater.measure().digest == old.digest
    assert releases(workdir) == ["1.0", "2.0"]
    workdir.joinpath(".previous/data").write_text("changed")
    assert updater.call("stage", Target("2.0"))[0] == REFUSED
    updater.do("stage", "apply", "commit", target=new)
    assert updater.measure().digest == new.digest


@pytest.mark.parametrize("verbs", [("stage", "apply", "commit"), ("stage", "apply")])
@pytest.mark.parametrize("link", ["releases/1.0", "{place}/releases/1.0/"])
def test_preinstalled_release_is_retained(workdir: Path, tmp_path: Path, verbs: tuple[str, ...], link: str) -> None:
    program = workdir / "releases/1.0/program"
    program.parent.mkdir(parents=True)
    program.write_text("by hand")
    workdir.joinpath("current").symlink_to(link.format(place=workdir))
    updater = Updater(UPDATERS / "files", workdir, {"DIRECTORY": str(workdir)})
    for version in ("2.0", "2.1", "2.2"):
        updater.do(*verbs, target=Target(version, archive(tmp_path, version)))
    updater.do("stage", "apply", target=Target("1.0", archive(tmp_path, "1.0")))
    updater.do("rollback", "commit", target=Target("2.2"))
    assert releases(workdir) == ["1.0", "2.1", "2.2"]
    program.write_text("changed")
    assert updater.call("stage", Target("1.0"))[0] == REFUSED
    program.write_text("by hand")
    updater.do(*verbs, target=Target("1.0"))
    assert workdir.joinpath("current/program").read_text() == "by hand"


def test_configuration_only_update(updater: Updater, workdir: Path, new: Target) -> None:
    workdir.joinpath("config.json").chmod(0o640)
    updater.do("stage", "apply", "commit", target=Target(config=new.config))
    assert read_running_marker(workdir) == '1.0{"level": 2}'
    assert workdir.joinpath("config.json").stat().st_mode & 0o777 == 0o640


def test_failed_version_is_unpacked_again(
    updater: Updater, workdir: Path, old: Target, new: Target, tmp_path: Path
) -> None:
    updater.do("stage", "apply", target=new)
    updater.do("rollback", target=old)
    corrected = archive(tmp_path / "corrected", "2.0", size=20)
    updater.do("stage", "apply", target=Target("2.0", corrected))
    assert workdir.joinpath("current/data").stat().st_size == 20


def test_same_version_with_different_content_is_installed_and_rolled_back(
    updater: Updater, workdir: Path, old: Target, tmp_path: Path
) -> None:
    for attempt in ("second", "third"):
        before = updater.measure().digest
        other = Target("1.0", archive(tmp_path / attempt, "1.0"))
        updater.do("stage", target=other)
        assert updater.measure().digest == before
        updater.do("apply", "apply", target=other)
        assert updater.measure().digest == other.digest
        updater.do("rollback", "rollback", target=Target("1.0"))
        assert updater.measure().digest == before
        updater.do("stage", "apply", "commit", target=other)
        assert (updater.measure().version, updater.measure().digest) == ("1.0", other.digest)
        assert len(list(workdir.glob("releases/**/program"))) == 1


@pytest.mark.parametrize(
    ("change", "damage"),
    [
        ("rm 'a b'", "a b is missing"),
        ("echo other > 'a b'", "a b was changed"),
        (r"echo other > 'unit\x2d'", r"unit\x2d was changed"),
        ("rm 'a b'; mkfifo 'a b'", "a b is not a regular file"),
        ("chmod a-x run", "run is not executable"),
        ("ln -sf 'a b' link", "link is not the expected symlink"),
        ("touch run; echo > new; echo > state.db; echo > __pycache__/a.pyc", ""),
    ],
)
def test_corruption_is_detected(updater: Updater, workdir: Path, tmp_path: Path, change: str, damage: str) -> None:
    content = tmp_path / "content"
    content.joinpath("__pycache__").mkdir(parents=True)
    for name in ("a b", r"unit\x2d", "run", "state.db", "__pycache__/a.pyc"):
        content.joinpath(name).write_text(name)
    content.joinpath("run").chmod(0o755)
    content.joinpath("link").symlink_to("run")
    target = Target("2.0", Path(shutil.make_archive(str(content), "tar", content)))
    updater.environment |= {"MUTABLE": "*.log *.db", "RESTART": ":"}
    updater.do("stage", "apply", target=target)
    assert updater.measure().digest == target.digest

    subprocess.run(["sh", "-c", change], cwd=workdir / "current", check=True)

    measured = updater.measure()
    assert (measured.damage, measured.digest) == (damage, "" if damage else target.digest)


def test_no_digest_is_reported_if_the_archive_differs_from_the_payload(updater: Updater, new: Target) -> None:
    """An updater that calls `files` has decrypted the content, for example."""
    assert updater.call("stage", new, SOUVERIX_DIGEST=f"sha256:{'0' * 64}")[0] == 0
    updater.do("apply", target=new)
    measured = updater.measure()
    assert (measured.version, measured.digest, measured.is_adoptable) == ("2.0", "", False)


def test_health_is_reported(updater: Updater) -> None:
    updater.environment["CHECK"] = r"echo first; printf '%s\n' 'bad \n news' >&2; false"
    assert updater.inspect()["health"] == "failed"
    assert updater.inspect()["reason"] == r"bad \n news"
    updater.environment["CHECK"] = "false"
    assert updater.inspect()["reason"] == "the CHECK command exited with code 1"
    updater.environment["CHECK"] = "true"
    assert updater.inspect()["health"] == "ok"


def test_failed_restart_is_reported_and_can_be_rolled_back(updater: Updater, old: Target, new: Target) -> None:
    updater.do("stage", target=new)
    restart = updater.environment["RESTART"]
    updater.environment["RESTART"] = "echo broken; exit 3"
    assert updater.call("apply", new) == (3, "broken\n")
    assert updater.inspect()["health"] == "failed"
    updater.environment["RESTART"] = restart
    updater.do("rollback", target=old)
    assert updater.inspect()["health"] == "ok"


@pytest.mark.parametrize("version", ["../../etc", ".", "..", "a/b", ".partial"])
def test_path_traversal_in_versions_is_rejected(updater: Updater, workdir: Path, new: Target, version: str) -> None:
    code, _ = updater.call("stage", Target(version, new.payload))
    assert code == REFUSED
    assert os.listdir(workdir / "releases") == ["1.0"]


def test_invalid_archive_is_rejected(updater: Updater, workdir: Path, new: Target) -> None:
    assert new.payload is not None
    new.payload.write_bytes(b"no archive")
    code, output = updater.call("stage", new)
    assert code == REFUSED
    assert output.endswith("the artifact is not a tar archive\n")
    assert os.listdir(workdir / "releases") == ["1.0"]


def test_update_waits_for_a_missing_archive(updater: Updater) -> None:
    assert updater.call("stage", Target("2.0")) == (NOT_NOW, "no archive is available for this version\n")
    assert updater.call("apply", Target("2.0")) == (1, "this version is not unpacked on the node\n")


def test_recovers_from_a_kill_during_unpacking(
    updater: Updater, workdir: Path, tmp_path: Path, start_process: ProcessStarter
) -> None:
    """The archive is a pipe, which stays open after half of the content."""
    new = Target("2.0", archive(tmp_path / "big", "2.0", size=MIB))
    assert new.payload is not None
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    unpacked = workdir / "releases" / ".partial" / "release" / "data"
    write_half = f'exec > "$0"; head --bytes={MIB // 2} "$1"; exec sleep infinity'
    start_process("writer", ["sh", "-c", write_half, pipe, new.payload])
    updater.kill(start_process, "stage", Target("2.0", pipe), when=unpacked.exists)
    assert updater.inspect()["version"] == "1.0"
    updater.do("stage", "apply", target=new)
    assert workdir.joinpath("current/data").stat().st_size == MIB
    assert sorted(os.listdir(workdir / "releases")) == ["1.0", "2.0"]


def test_recovers_from_a_kill_at_any_step(
    updater: Updater, workdir: Path, old: Target, new: Target, tmp_path: Path
) -> None:
    for _ in updater.interrupt_at_every_step("stage", new, tmp_path):
        assert updater.inspect()["version"] == "1.0"
        assert updater.inspect()["health"] == "ok"
    for verb, target, before in (("apply", new, old), ("rollback", old, new)):
        for _ in updater.interrupt_at_every_step(verb, target, tmp_path):
            seen = updater.inspect()
            # The configuration is always complete.
            assert json.loads(Path(seen["config_file"]).read_text()) in ({"level": 1}, {"level": 2})
            # The updater never reports a healthy version other than the running one.
            if seen["health"] == "ok":
                assert read_running_marker(workdir).startswith(seen["version"])
            # Each interruption starts from the state before the verb.
            updater.do("apply", target=before)
        assert updater.inspect()["version"] == target.version
        assert updater.inspect()["health"] == "ok"
    for _ in updater.interrupt_at_every_step("commit", old, tmp_path):
        assert updater.inspect()["version"] == "1.0"
    assert os.listdir(workdir / "releases") == ["1.0"]


def test_full_disk_postpones_the_update(tmp_path: Path, old: Target, new: Target) -> None:
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    big = archive(tmp_path / "big", "3.0", size=2 * MIB)
    with SmallDisk(tmp_path / "disk", MIB) as disk:
        updater = Updater(UPDATERS / "files", disk.path, {"DIRECTORY": str(disk.path)})
        updater.do("stage", "apply", target=old)
        assert updater.call("stage", Target("3.0", big))[0] == NOT_NOW
        assert os.listdir(disk.path / "releases") == ["1.0"]
        updater.do("stage", target=new)
        disk.fill()
        assert updater.call("apply", new)[0] == NOT_NOW
        assert updater.inspect()["version"] == "1.0"
        assert updater.inspect()["health"] == "ok"
        disk.free_space()
        disk.set_read_only(True)
        assert updater.call("apply", new)[0] == NOT_NOW
        disk.set_read_only(False)
        updater.do("apply", target=new)
        assert updater.inspect()["version"] == "2.0"


def archive_of(path: Path, *entries: tuple[str, bytes, int]) -> Path:
    """Builds an archive of empty entries, each with a name, a type and a mode."""
    with tarfile.open(path, "w") as tar:
        for name, kind, mode in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = kind, mode
            tar.addfile(entry)
    return path


def test_unsafe_permission_bits_are_stripped_from_a_release(updater: Updater, workdir: Path, tmp_path: Path) -> None:
    content = archive_of(
        tmp_path / "modes.tar",
        (".", tarfile.DIRTYPE, 0o700),
        ("shared", tarfile.DIRTYPE, 0o2777),
        ("helper", tarfile.REGTYPE, 0o6755),
        ("open", tarfile.REGTYPE, 0o666),
        ("key", tarfile.REGTYPE, 0o600),
        ("unreadable", tarfile.REGTYPE, 0o000),
    )
    assert updater.call("stage", Target("3.0", content))[0] == 0
    release = workdir / "releases/3.0"
    modes = {path.name: path.stat().st_mode & 0o7777 for path in (release, *release.iterdir())}
    assert modes == {"3.0": 0o755, "shared": 0o755, "helper": 0o755, "open": 0o644, "key": 0o600, "unreadable": 0o400}


def test_unusual_file_modes_do_not_block_a_non_root_user(workdir: Path, tmp_path: Path) -> None:
    content = archive_of(
        tmp_path / "modes.tar",
        (".", tarfile.DIRTYPE, 0o500),
        ("read-only", tarfile.DIRTYPE, 0o555),
        ("closed", tarfile.DIRTYPE, 0o000),
        ("closed/unreadable", tarfile.REGTYPE, 0o000),
        ("read-only/program", tarfile.REGTYPE, 0o555),
    )
    # There, root is an ordinary user who owns the same files.
    drop = "unshare --map-user=1000 --map-group=1000" if os.geteuid() == 0 else ""
    program = tmp_path / "unprivileged"
    program.write_text(f'#!/bin/sh\nexec {drop} "{UPDATERS}/files" "$1"\n')
    program.chmod(0o755)
    # The component creates such directories, too.
    restart = "mkdir current/cache && touch current/cache/file && chmod 555 current/cache"
    updater = Updater(program, workdir, {"DIRECTORY": str(workdir), "RESTART": restart})
    for version in "123":
        updater.do("stage", "apply", "commit", target=Target(version, content))
    assert sorted(os.listdir(workdir / "releases")) == ["2", "3"]
    workdir.joinpath("current/closed/unreadable").unlink()
    assert updater.measure().damage == "closed/unreadable is missing"


def test_archive_cannot_create_device_files(updater: Updater, workdir: Path, tmp_path: Path) -> None:
    content = archive_of(tmp_path / "device.tar", ("device", tarfile.CHRTYPE, 0o666))
    assert updater.call("stage", Target("3.0", content))[0] in (REFUSED, NOT_NOW)
    assert not list(workdir.rglob("device"))


def test_rollback_cannot_escape_the_releases_directory(updater: Updater, workdir: Path) -> None:
    assert updater.call("rollback", Target("../.."))[0] == REFUSED
    assert os.readlink(workdir / "current") == "releases/1.0"
