"""The updater service adds and removes applications with the `files` updater, without trusting the agent's files."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.diagnosis.check import find_config_warnings
from souverix.node.settings import Settings
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.tpm_secrets import TpmSecrets
from souverix.node.updates.declaration import WIPE_FILE, ApplicationSettings, ComponentSettings, list_applications
from souverix.node.updates.records import ComponentRecord, Target, Update, write_record
from souverix.node.updates.states import UpdateState
from souverix.node.work.applications import ApplicationNames
from souverix.node.work.components import Components
from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVED
from souverix.tpm.keys import NodeKeys
from souverix.trust.secret_values import encrypt_secret
from tests.process.node.updates.application_node import OWNER, Node
from tests.process.node.updates.application_node import node as node
from tests.process.secret_search import files_leaking
from tests.support.builders.signers import pins_text
from tests.support.builders.tar_releases import application
from tests.unit.node.updates.soaking_node import HOOK
from tools.lab.swtpm import Swtpm


def test_data_survives_removal_but_not_a_purge(node: Node) -> None:
    target, data = replace(node.release("1"), config='{"a":1}'), node.apps / "web/data/rows"
    assert node.follow(target).state is UpdateState.SUCCEEDED
    assert (node.apps / "web/config.json").stat().st_mode & 0o077 == 0
    data.touch()
    assert node.follow(Target(updater=REMOVED)).state is UpdateState.SUCCEEDED
    assert node.files() == ["data"]
    assert not [*node.path.rglob("config.json")]
    assert node.follow(target).state is UpdateState.SUCCEEDED
    assert data.exists()
    node.follow(Target(updater=REMOVED))
    assert node.follow(Target(updater=PURGED)).state is UpdateState.SUCCEEDED
    assert not [*node.apps.rglob("web")]
    assert node.calls() == ["start web 1", "stop web 1"] * 2


@pytest.mark.parametrize("is_pinned", [False, True])
def test_rollback_uses_the_previous_releases_commands(node: Node, is_pinned: bool) -> None:
    if is_pinned:
        node.pins_file.write_text(pins_text(OWNER.pinned("*")))
    bad = node.release("2", application("web", "2", CHECK="false"))
    assert node.follow(replace(bad, config="{}")).state is UpdateState.ROLLED_BACK
    assert node.files() == ["data"]
    node.follow(node.release("1"))
    assert node.follow(bad).state is UpdateState.ROLLED_BACK
    assert node.calls() == ["start web 2", "stop web 2", "start web 1", "start web 2", "start web 1"]


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("web", application("other", "1"), 'component = "web"'),
        ("web", application("web", "1", "systemd"), 'updater = "files"'),
        ("web", b"no archive", "souverix.toml"),
        ("web", application("web", "1", UNIT="own.service"), "is already used by own"),
        ("taken", b"", "overlaps"),
        ("precious", b"", "is not managed by Souverix"),
    ],
    ids=["name", "updater", "manifest", "unit", "directory of a component", "other directory"],
)
def test_application_cannot_take_over_resources_that_it_does_not_own(
    node: Node, name: str, content: bytes, reason: str
) -> None:
    (node.apps / "precious").mkdir(parents=True)
    assert reason in node.follow(node.release("1", content, name), name).reason
    node.follow(Target(updater=PURGED), name)
    assert [path.name for path in node.apps.iterdir()] == ["precious"]


def test_two_applications_do_not_share_a_unit_or_choose_their_directory(node: Node) -> None:
    for name in ("web", "second"):
        content = application(name, "1", UNIT="web.service", DIRECTORY=str(node.path))
        update = node.follow(node.release("1", content, name), name)
    assert "is already used by web" in update.reason
    assert node.calls() == ["start web 1"]


def test_the_agent_cannot_choose_an_updater_or_skip_the_verification(node: Node) -> None:
    target = replace(node.release("1", application("web", "1", "systemd")), updater="systemd")
    assert "is not allowed by applications.updaters" in node.follow(target).reason
    node.pins_file.write_text(pins_text(OWNER.pinned("own")))
    target = node.release("2")
    assert "no signer is pinned for web" in node.follow(target).reason
    for state in (UpdateState.APPLYING, UpdateState.ROLLING_BACK, UpdateState.COMMITTING):
        write_record(node.shared("web"), ComponentRecord(update=Update(target=target, previous=target, state=state)))
        node.start()
        node.follow(Target())
    assert not node.apps.exists()


def test_restart_in_any_state_loses_nothing(node: Node) -> None:
    for target in (node.release("1"), Target(updater=REMOVED)):
        write_record(node.shared("web"), target)
        for _ in range(4):
            node.start()
            node.step()
            node.step()
        assert node.follow(target).state is UpdateState.SUCCEEDED
    assert node.calls() == ["start web 1", "stop web 1"]


def test_a_lost_state_directory_removes_nothing_and_a_wipe_removes_all(node: Node) -> None:
    node.follow(node.release("1"))
    shutil.rmtree(node.state_dir)
    node.step()
    assert (list_applications(node.state_dir), node.calls()) == (["web"], ["start web 1"])
    (node.state_dir / WIPE_FILE).touch()
    shutil.rmtree(node.state_dir / "components")
    node.step()
    assert node.calls()[-1] == "stop web 1"
    assert not [*node.path.rglob("web")]


def test_applications_are_limited_in_number_and_cannot_replace_configured_components(node: Node) -> None:
    names = ApplicationNames(node.state_dir, ["own"], ["files"])
    for name in ("own", "../out", "lock"):
        assert names.admit({name: "files"})
    many = [f"web-{number}" for number in range(MAX_APPLICATIONS + 1)]
    assert "purge an application" in names.admit(dict.fromkeys(many, "files"))
    for name in ("own", *many):
        node.shared(name)
    node.step()
    assert len(node.components) == len(names.names) == MAX_APPLICATIONS
    assert "own" not in node.components


def test_version_alone_adds_no_application_and_updater_mismatch_is_ignored(node: Node) -> None:
    node.follow(node.release("1"))
    agent = Components(node.state_dir, {"own": ComponentSettings(updater="apt")}, ["files"])
    for name in ("own", "web"):
        assert agent.accepted_target(name, Target(version="2", updater="systemd")) == Target(version="2")
    node.follow(Target(updater=REMOVED))
    assert agent.accepted_target("web", Target(version="2")) is None


def test_directory_writable_by_other_users_is_skipped_with_a_warning(node: Node) -> None:
    settings = Settings(applications=ApplicationSettings(updaters=("files",), directory=str(node.apps)))
    assert not [*find_config_warnings(settings)]
    node.apps.mkdir()
    node.apps.chmod(0o777)
    assert "writable by group or others" in next(find_config_warnings(settings)).message
    assert "writable by group or others" in node.follow(node.release("1")).reason


def test_removal_preserves_files_in_the_applications_working_directory(node: Node) -> None:
    for version in "12":
        node.follow(node.release(version))
    (node.apps / "web/dump.rdb").touch()
    node.follow(Target(updater=REMOVED))
    assert node.files() == ["data", "dump.rdb"]


def test_failed_soak_restarts_the_previous_release(node: Node) -> None:
    node.follow(node.release("1"))
    second = node.release("2", application("web", "2", CHECK="test ! -e data/ill"))
    node.follow(replace(second, attempt="a", soak_s=9_000))
    (node.apps / "web/data/ill").touch()
    while node.components["web"].record.soaking:
        node.step()
    assert (node.follow(Target()).state, node.calls()[-1]) == (UpdateState.ROLLED_BACK, "start web 1")


def test_failed_configuration_preserves_the_active_releases_commands(node: Node) -> None:
    node.follow(node.release("1"))
    rebuilt = node.release("1", application("web", "rebuilt", CHECK="! grep -s bad config.json"))
    node.follow(rebuilt)
    assert node.follow(replace(rebuilt, config='{"bad":1}')).state is UpdateState.ROLLED_BACK
    assert node.calls()[-1] == "start web rebuilt"


def test_files_are_still_managed_after_the_agent_has_lost_its_state(node: Node) -> None:
    node.follow(replace(node.release("1"), config='{"souverix/files":{"site":"open"}}'))
    shutil.rmtree(node.state_dir)
    node.components["web"].step()
    assert node.follow(Target(config="{}")).state is UpdateState.SUCCEEDED
    assert not (node.apps / "web/config/site").exists()
    node.follow(Target(updater=REMOVED))
    assert not [*node.path.rglob("journal.json")]


def test_tmpfs_secrets_are_restored_after_boot_and_removed_with_the_application(
    node: Node, tmpfs_path: Path, new_tpm: Callable[..., Swtpm]
) -> None:
    release, root, config = node.release("1"), f"{tmpfs_path}/run", node.apps / "web/config.json"
    TpmSecrets(node.state_dir, root, NodeKeys.create(new_tpm().tpm).secrets).prepare(is_needed=True)
    text = encrypt_secret("open-sesame-now", NodeSecrets(node.state_dir).keys()[0].public_key(), ("a",))
    node.start(root)
    assert node.follow(replace(release, config=f'{{"a":"{text}"}}')).state is UpdateState.SUCCEEDED
    shutil.rmtree(f"{root}-updates")
    node.start(root)
    node.step()
    assert (config.read_text(), config.stat().st_mode & 0o777) == ('{"a":"open-sesame-now"}', 0o600)
    modes = [parent.stat().st_mode & 0o777 for parent in config.resolve().parents[:4]]
    assert modes == [0o755, 0o711, 0o711, 0o711], "programs of other users can follow a link"
    assert node.calls() == ["start web 1"] * 2
    assert not files_leaking(node.path, "open-sesame-now")
    assert node.follow(Target(updater=REMOVED)).state is UpdateState.SUCCEEDED
    assert not files_leaking(tmpfs_path, "open-sesame-now")


def test_the_hook_of_the_installed_release_postpones_a_change(node: Node) -> None:
    release = node.path / "release"
    release.mkdir()
    (release / "souverix.toml").write_text('component = "web"\nupdater = "files"\nbefore_change = "hook"')
    (release / "hook").write_text(HOOK)
    (release / "hook").chmod(0o755)
    archive = Path(shutil.make_archive(str(release), "tar", release))
    assert node.follow(node.release("1", archive.read_bytes())).state is UpdateState.SUCCEEDED
    (node.apps / "web/busy").touch()

    write_record(node.shared("web"), target := node.release("2"))
    for _ in range(5):
        node.step()

    assert node.components["web"].record.updates[0].reason == "postponed by web: a call is on"
    (node.apps / "web/busy").unlink()
    assert node.follow(target).state is UpdateState.SUCCEEDED
