"""This build's updater service finishes the updates that a release has left, and enforces that release's pins."""

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from souverix.node.storage.tpm_secrets import TpmSecrets
from souverix.node.updates.records import Target
from souverix.tpm.keys import NodeKeys
from souverix.trust.files import TrustFiles
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key
from tests.process.released_files import pinned_node, tpm_node
from tests.process.released_files.node import Node, configure
from tests.process.released_files.recording import RELEASES, Recording, get_archive
from tools.lab.swtpm import Swtpm


@pytest.fixture(scope="module", params=RELEASES)
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """The node with pinned signers, with its service running. No test depends on the changes that another makes."""
    directory = tmp_path_factory.mktemp("node")
    recording = Recording(directory / "files", directory / "unused")
    recording.unpack(get_archive(request.param))
    node = Node(recording, pinned_node.NAME)
    # The service must remember the rotation by itself, because a compromised agent could withdraw it.
    (node.state_dir / "pin_rotations.json").unlink()
    with node.run_service():
        yield node


def test_interrupted_update_completes(node: Node) -> None:
    update = node.wait_for_result("modem")

    assert (update.state, update.previous.version) == ("SUCCEEDED", "1.0")
    assert not (node.state_dir / "components/modem/running").exists()
    node.wait_until(lambda: node.read_record("modem").drain is None, "the drain has ended")
    assert node.read_calls("modem") == ["start 2.0", "after-change"]
    verification = node.read_record("modem").verification
    assert (verification.grade, verification.signer, verification.highest_counter) == ("STATEMENT", "current", 2)


def test_postponed_update_completes(node: Node) -> None:
    assert node.wait_for_result("codec").state == "SUCCEEDED"

    node.wait_until(lambda: node.read_record("codec").drain is None, "the drain has ended")
    assert node.read_calls("codec") == ["before-change", "start 2.0", "after-change"]


def test_interrupted_soak_restores_the_release_and_its_configuration_files(node: Node) -> None:
    assert node.read_file("radio", "config/app.conf") == "second at lyon\n"
    previous = configure(node.build_target("radio", "1.0", interrupted_attempt=pinned_node.SOAKING_ATTEMPT), "first")

    update = node.update(radio=previous)["radio"]

    assert (update.state, update.target.version) == ("INTERRUPTED", "2.0")
    assert node.read_file("radio", "config/app.conf") == "first at lyon\n"
    assert node.read_calls("radio") == ["start 1.0"]


def test_retained_releases_need_no_payload(node: Node) -> None:
    for version in ("1.0", "0.9"):
        assert node.update(proxy=Target(version=version))["proxy"].state == "SUCCEEDED"

    assert node.read_calls("proxy") == ["start 1.0", "start 0.9"]


def test_pinned_release_keeps_its_scripts_and_rolls_back_to_its_predecessor(node: Node) -> None:
    node.wait_for_result("modem")  # The service has inspected every component by then.
    node.recording.assert_same_values("scripts", pinned_node.list_scripts(node))
    previous = replace(node.build_target("gateway", "1.0"), labels={"site": "nice"})

    assert node.update(gateway=previous)["gateway"].state == "SUCCEEDED"

    assert node.read_file("gateway", "config/app.conf") == "second at nice\n"
    assert node.read_calls("gateway") == ["start 1.0"]
    verification = node.read_record("gateway").verification
    assert (verification.counter, verification.highest_counter) == (10, 20)


@pytest.mark.parametrize(
    ("version", "reason"),
    [("0.5", "release counter 5 is below 20"), ("4.0", "no release statement from a signer pinned for gateway")],
    ids=["replayed", "retired-signer"],
)
def test_untrusted_release_is_rejected(node: Node, version: str, reason: str) -> None:
    update = node.update(gateway=node.download("gateway", version))["gateway"]

    assert update.state == "FAILED"
    assert reason in update.reason


def test_application_is_removed_with_its_recorded_settings(node: Node) -> None:
    assert node.update(web=Target(updater="removed"))["web"].state == "SUCCEEDED"

    assert node.read_calls("web") == ["stop"]
    assert not (node.directory / "opt/web/current").exists()


def test_only_unreported_results_are_reported(recording: Recording) -> None:
    results = pinned_node.list_new_results(Node(recording, pinned_node.NAME))

    assert results == [("gateway", "3.0"), ("gateway", "3.1")]


def test_interrupted_update_rolls_back_with_secrets_from_the_tpm(
    recording: Recording, new_tpm: Callable[..., Swtpm]
) -> None:
    node, swtpm = Node(recording, tpm_node.NAME), new_tpm(state=recording / tpm_node.TPM_STATE)
    credentials = TrustFiles.in_directory(node.state_dir / "tls").read()
    keys = NodeKeys.from_pem(credentials.key_pem, swtpm.tpm)
    keys.check()
    assert is_signed_by_tls_key(credentials.leaf.public_key(), b"hello", sign_with_tls_key(keys.tls, b"hello"))

    TpmSecrets(node.state_dir, str(recording.tmpfs), keys.secrets).prepare(is_needed=True)
    tpm_node.replace_owner_in_journal(node)
    with node.run_service():
        update = node.wait_for_result("vault")

    assert update.state == "ROLLED_BACK"
    assert node.read_calls("vault") == ["start 2.0", "start 1.0"]
    assert node.read_file("vault", "config/app.conf") == f"{tpm_node.PASSWORD} at lyon\n"
    assert (node.directory / "opt/vault/config/app.conf").resolve().is_relative_to(recording.tmpfs)
    assert "secrets_lost" not in node.read_log()
