"""`init`, `join` and `restore` run as root, and must not let the service user or the leader escalate privileges."""

import asyncio
import os
import pwd
import shutil
import stat
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from controller.app import assemble
from controller.config.file import load_config
from controller.config.service import find_service
from controller.diagnosis.doctor import load_as_service
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.install import host, restore
from controller.install.init import init_command
from controller.install.replica import write_referenced_files
from controller.install.users import issue_user_command
from souverix.join.errors import JoinRejected
from tools.lab.waiting import until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can take another's rights")

SERVICE = pwd.getpwnam("nobody")


@pytest.fixture
def root(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that other users can reach, unlike `tmp_path`, on a host with a strict umask."""
    monkeypatch.setattr(host, "SERVICE_USER", SERVICE.pw_name)
    umask = os.umask(0o077)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)
    os.umask(umask)


def init(root: Path, offline: str = "offline") -> Result:
    words = ["global", "--trust-domain", "fleet.example", "--admin", "alice", "--host", "localhost"]
    places = {"config-dir": "etc", "data-root": "lib", "backup-dir": "backups/souverix"}
    for option, name in (*places.items(), ("offline-dir", offline)):
        words += [f"--{option}", str(root / name)]
    return CliRunner().invoke(init_command, [*words, "--log=sqlite", "--no-start"])


def test_files_created_by_init_are_accessible_only_to_the_service(root: Path) -> None:
    assert init(root).exit_code == 0
    data_dir, settings = root / "lib/global", root / "etc/global.toml"
    its = (root / "backups/souverix", data_dir, *data_dir.rglob("*"))
    assert {path.stat().st_uid for path in its} == {SERVICE.pw_uid}
    assert (settings.stat().st_uid, stat.S_IMODE(settings.stat().st_mode)) == (0, 0o640)
    [loaded] = load_as_service(settings, find_service(settings))[1].findings
    assert loaded.message.endswith("loaded as user nobody")


def test_init_without_root_suggests_alternatives(root: Path) -> None:
    (root / "lib").mkdir(mode=0o700)
    with host.as_service_user():
        failed = init(root)
    assert failed.exit_code == 1
    for advice in ("as root", "--config-dir", "souverix-controller dev"):
        assert advice in failed.stderr


def test_root_does_not_follow_a_symlinked_data_directory(root: Path) -> None:
    (root / "lib").mkdir()
    os.chown(root / "lib", SERVICE.pw_uid, SERVICE.pw_gid)
    (root / "of-root").mkdir()
    (root / "lib/global").symlink_to(root / "of-root")
    rejection = init(root)
    assert (rejection.exit_code, "Permission denied" in rejection.stderr) == (1, True)
    assert ((root / "of-root").stat().st_uid, os.listdir(root / "of-root")) == (0, [])


def test_existing_controller_keys_are_never_overwritten(root: Path) -> None:
    assert init(root).exit_code == 0
    data_dir = root / "lib/global"
    keys = (data_dir / "keys/shared.json").read_bytes()
    # It was started after an interrupted `init`, and has lost its settings since.
    (data_dir / "unfinished").mkdir()
    (data_dir / "last_seen_head.json").touch()
    (root / "etc/global.toml").unlink()
    assert "already contains controller data" in init(root, "offline-2").stderr
    assert (data_dir / "keys/shared.json").read_bytes() == keys


def test_files_from_the_leader_are_confined_to_config_and_data_directories(root: Path) -> None:
    assert init(root).exit_code == 0
    config = load_config(root / "etc/global.toml")

    def write(name: str) -> Path:
        named = replace(config, trust=replace(config.trust, bundle_key=str(root / name)))
        write_referenced_files({"trust.bundle_key": b"key"}, named, root / "etc")
        return root / name

    (root / "etc/link").symlink_to(root)
    for name in ("job", "cron/job", "etc/../job", "etc/link/job", "etc/proxy.env", "etc/node.toml"):
        with pytest.raises(JoinRejected, match="copy the file from another replica"):
            write(name)
        assert not (root / name).exists()
    for file in map(write, ("etc/keys/bundle.pem", "lib/global/bundle.pem")):
        assert not file.stat().st_mode & stat.S_IRWXO
        with host.as_service_user():
            assert file.read_bytes() == b"key"


def test_the_service_can_read_the_certificate_that_it_must_audit(root: Path) -> None:
    assert init(root).exit_code == 0
    words = ["ida", "--config", str(root / "etc/global.toml"), "--out", str(root / "ida")]
    assert CliRunner().invoke(issue_user_command, words).exit_code == 0
    [left] = (root / "lib/global").glob("issued-user-*")
    with host.as_service_user():
        assert left.read_bytes()


def test_service_cannot_switch_users_through_a_symlink(root: Path) -> None:
    assert init(root).exit_code == 0
    settings, data_dir = root / "etc/global.toml", root / "lib/global"
    (root / "lib").rename(root / "disk")
    (root / "lib").symlink_to("disk")
    assert find_service(settings).user_id == SERVICE.pw_uid
    data_dir.rename(root / "away")
    data_dir.symlink_to(root / "etc")
    os.chown(data_dir, SERVICE.pw_uid, SERVICE.pw_gid, follow_symlinks=False)
    assert find_service(settings).user_id == SERVICE.pw_uid


def test_restore_gives_the_service_ownership_of_the_data_and_prints_its_unit(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def back_up() -> None:
        config = load_config(settings)
        listen = replace(config.listen, address="localhost:0", enrollment_address="")
        async with assemble(replace(config, listen=listen)) as running:
            running.start()
            await until(lambda: running.replica.state.next_offset, "the genesis")
            sources = BackupSources(running.replica, running.blobs, running.payloads.store, settings)
            maker = BackupBuilder(sources, None)
            await maker.prepare()
            (root / "backup").write_bytes(b"".join([chunk async for chunk in maker.chunks()]))

    assert init(root).exit_code == 0
    settings, secret = root / "etc/global.toml", root / "etc/hook.secret"
    secret.write_text("a" * 32)
    hook = f'\n[[webhooks]]\nname = "a"\nurl = "https://localhost:1"\nsecret_file = "{secret}"\n'
    settings.write_text(settings.read_text() + hook)
    asyncio.run(back_up())
    for lost in ("etc", "lib"):
        shutil.rmtree(root / lost)

    unit = {"LoadState": "loaded", "User": SERVICE.pw_name}
    monkeypatch.setattr("souverix.diagnosis.service._read_unit_properties", lambda _: unit)
    monkeypatch.setattr("souverix.diagnosis.service.SETTINGS_DIRECTORY", root / "etc")
    monkeypatch.setattr("controller.install.host.DATA_ROOT", root / "lib")
    [key] = (root / "offline").glob("backup-key*")
    words = [root / "backup", "--config", settings, "--key-file", key]
    restored = CliRunner().invoke(restore.restore_command, list(map(str, words)))
    assert "next step: systemctl enable --now souverix-controller@global\n" in restored.output
    assert {path.stat().st_uid for path in (root / "lib").rglob("*")} == {SERVICE.pw_uid}
    assert {path.stat().st_uid for path in (root / "etc").iterdir()} == {0}
    assert stat.S_IMODE(secret.stat().st_mode) == 0o640
    [loaded] = load_as_service(settings, find_service(settings))[1].findings
    assert loaded.message.endswith("loaded as user nobody")
