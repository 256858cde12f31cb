"""The scripts of a release follow its installation, rollback and verification."""

import io
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.errors import CommandRejected
from souverix.node.scripts.protocol import Invocation, Operation, Reply, Request
from souverix.node.scripts.sources import ScriptSources
from souverix.node.updates.declaration import ApplicationSettings, ScriptSettings, UpdaterServiceSettings
from souverix.node.updates.records import Release, Target, Verification, VerificationGrade, write_record
from souverix.node.updates.states import UpdateState
from souverix.settings.applications import REMOVED
from tests.process.node.updates.application_node import OWNER, Node
from tests.process.node.updates.application_node import node as node
from tests.support.builders.scripts import write_script
from tests.support.builders.signers import Signer, pins_text


def publish(node: Node, version: str, *, check: str = "true") -> Target:
    """Returns a signed release of the application `web`, whose script `show` prints the version."""
    directory = node.path / "source" / version
    write_script(directory / "scripts", "show", f"echo {version}")
    manifest = f'component = "web"\nupdater = "files"\nenvironment.CHECK = "{check}"\n'
    (directory / "souverix.toml").write_text(manifest)
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as archive:
        archive.add(directory, ".")
    return node.release(version, content.getvalue())


def get_sources(node: Node, *, allow_releases: bool = True, updaters: tuple[str, ...] = ("files",)) -> ScriptSources:
    applications = ApplicationSettings(updaters=updaters, directory=str(node.apps))
    scripts = ScriptSettings(allow_releases=allow_releases)
    return ScriptSources(UpdaterServiceSettings(applications=applications, scripts=scripts), node.path / "service")


def prepare(node: Node, name: str = "web/show", *, allow_releases: bool = True) -> Invocation:
    return get_sources(node, allow_releases=allow_releases).prepare(Request(operation=Operation.RUN, script=name))[1]


def list_versions(node: Node) -> dict[str, str]:
    return {script.name: script.version for script in get_sources(node).list_scripts().scripts}


def inspect(node: Node) -> None:
    node.now_s += 60
    node.step()


@pytest.mark.parametrize("is_pinned", [False, True])
def test_scripts_are_installed_rolled_back_and_removed_with_their_release(node: Node, is_pinned: bool) -> None:
    if is_pinned:
        node.pins_file.write_text(pins_text(OWNER.pinned("*")))
    node.follow(replace(publish(node, "1"), config='{"token":"a"}'))
    assert list_versions(node) == {"web/show": "1"}
    assert Path(prepare(node).environment["SOUVERIX_CONFIG"]).read_text() == '{"token":"a"}'
    assert node.follow(publish(node, "2", check="false")).state is UpdateState.ROLLED_BACK
    assert list_versions(node) == {"web/show": "1"}
    node.follow(Target(updater=REMOVED))
    assert get_sources(node).list_scripts() == Reply()


def test_a_running_script_keeps_its_files_when_the_release_is_replaced(node: Node) -> None:
    node.follow(publish(node, "1"))
    running = prepare(node)
    node.follow(publish(node, "3"))
    assert "echo 3" in Path(prepare(node).program).read_text()
    assert "echo 1" in Path(running.program).read_text()
    assert "echo 1" in Path(running.environment["SOUVERIX_RELEASE"], "scripts/show").read_text()


def test_the_owner_must_allow_releases(node: Node) -> None:
    node.follow(publish(node, "1"))
    with pytest.raises(CommandRejected, match=r"set scripts\.allow_releases"):
        prepare(node, allow_releases=False)
    # The service no longer inspects or verifies applications once the owner has disabled them.
    assert get_sources(node, updaters=()).list_scripts() == Reply()


def test_changed_and_added_files_do_not_run(node: Node) -> None:
    node.follow(publish(node, "1"))
    for name in ("show", "added"):
        write_script(node.apps / "web/current/scripts", name, "echo forged")
        with pytest.raises(CommandRejected, match="not an unchanged, regular file of the installed release"):
            prepare(node, f"web/{name}")


def test_the_scripts_of_a_corrupt_release_do_not_run(node: Node) -> None:
    node.follow(publish(node, "1"))
    write_record(node.shared("web"), Target())
    (node.apps / "web/current/souverix.toml").write_text("")
    inspect(node)
    with pytest.raises(CommandRejected, match="release 1 is corrupt"):
        prepare(node)


def test_scripts_stop_running_when_their_signer_is_no_longer_pinned(node: Node) -> None:
    node.pins_file.write_text(pins_text(OWNER.pinned("*")))
    node.follow(publish(node, "1"))
    node.pins_file.write_text(pins_text(Signer("successor").pinned("*")))
    inspect(node)
    with pytest.raises(CommandRejected, match="not verified against the node's pinned signers"):
        prepare(node)


@pytest.mark.parametrize("was_pinned", [False, True])
def test_new_pins_apply_to_scripts_even_if_the_service_is_busy(node: Node, was_pinned: bool) -> None:
    if was_pinned:
        node.pins_file.write_text(pins_text(Signer("former").pinned("*"), OWNER.pinned("*")))
    node.follow(publish(node, "1"))
    (replacement := node.path / "new.toml").write_text(pins_text(OWNER.pinned("*")))
    replacement.replace(node.pins_file)
    with pytest.raises(CommandRejected, match="pinned signers have changed"):
        prepare(node)
    node.step()
    assert prepare(node)


def test_the_agent_cannot_claim_that_an_unsigned_release_is_verified(node: Node) -> None:
    target = publish(node, "1")
    node.follow(replace(target, release=Release(digest=target.payload)))
    assert list_versions(node) == {"web/show": "1"}
    node.pins_file.write_text(pins_text(OWNER.pinned("*")))
    forged = replace(node.components["web"].record, verification=Verification(grade=VerificationGrade.STATEMENT))
    write_record(node.shared("web"), forged)
    node.start()
    inspect(node)
    with pytest.raises(CommandRejected, match="not verified"):
        prepare(node)
