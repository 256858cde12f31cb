"""Tests the less common CA rotation procedures in docs/security/certificates.md."""

import re
import shutil
from asyncio import to_thread
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from controller.install.restore import restore_command
from souverix.cli.exit_codes import ExitCode
from souverix.node.link.joining import fetch_wipe_order
from souverix.trust.certificates import compute_certificate_key_hash, parse_pem
from souverix.trust.files import write_ca
from souverix.trust.keys import to_pem
from souverix.v1 import lifecycle_pb2, node_pb2
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_MANUAL as MANUAL
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.rotation.rotation_tree import REGION, ROOT, ZONE, RotationTree, run_rotation_tree
from tools.lab.rotation import FINISH, SWITCH
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


@pytest.fixture
async def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RotationTree]:
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(tmp_path / "contexts.toml"))
    async with run_rotation_tree(tmp_path, monkeypatch) as running:
        yield running


async def run(tree: RotationTree, *words: object, at: str = "") -> None:
    """Runs a command that must succeed; with `at`, at that domain's controller."""
    federation, options = tree.federation, []
    if at:
        options = ["--server", federation.server(at), "--tls", str(tree.operator.directory)]
        options += ["--server-name", federation.certificates.server_name(at)]
    result = await ctl(*map(str, words), *options)
    assert result.exit_code == ExitCode.OK, result


def key_in(directory: Path) -> bytes:
    return compute_certificate_key_hash(parse_pem((directory / "ca.pem").read_bytes())[0])


async def rotate(tree: RotationTree, domain: str) -> None:
    await to_thread(tree.operator.start, domain)
    await to_thread(tree.operator.advance, domain, SWITCH)
    await to_thread(tree.operator.advance, domain, FINISH, skip_offline=True)


async def test_offline_root_ca_signs_through_files(tree: RotationTree, tmp_path: Path) -> None:
    offline, request, signed = (tmp_path / name for name in ("offline", "request.csr", "signed"))
    offline.mkdir()
    write_ca(offline, tree.operator.root.certificates, to_pem(tree.operator.root.key))
    await run(tree, "pki", "rotation", "start", ROOT, at=ROOT)
    await run(tree, "pki", "rotation", "sign", ROOT, "--request-out", request, at=ROOT)
    await run(tree, "pki", "issue-ca", ROOT, "--ca-dir", offline, "--csr", request, "--out", signed)
    await run(tree, "pki", "rotation", "sign", ROOT, "--certificate", signed / "ca.pem", at=ROOT)
    for step in (SWITCH, FINISH):
        await to_thread(tree.operator.advance, ROOT, step)
    assert key_in(signed) in map(compute_certificate_key_hash, tree.credentials(ZONE).ca_chain)


async def test_controller_without_a_ca_gets_its_certificate_manually(tree: RotationTree, tmp_path: Path) -> None:
    await tree.stop(ZONE)
    config, signed = tree.federation.config_path(ZONE), tmp_path / "signed"
    unneeded = r"(?m)^(\[ca]\ndirectory = .*|enrollment_address = .*)$"
    config.write_text(re.sub(unneeded, "", config.read_text()))
    await tree.start(ZONE)
    files, above = tree.hosts[ZONE].config.tls, tree.federation.certificates.authority(REGION)
    assert files is not None
    await to_thread(tree.operator.start, ZONE)
    await run(tree, "pki", "issue-ca", ZONE, "--ca-dir", above, "--out", signed)
    await run(tree, "pki", "rotation", "sign", ZONE, "--certificate", signed, at=ROOT)
    await to_thread(tree.operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {f"controller:{ZONE}-control": MANUAL})
    issue = ("pki", "issue", "controller", f"{ZONE}-control", "--ca-dir", signed)
    await run(tree, *issue, "--replace", "--out", files.directory)
    await to_thread(tree.operator.advance, ZONE, FINISH)
    assert compute_certificate_key_hash(tree.credentials(ZONE).ca_chain[0]) == key_in(signed)


async def test_node_that_missed_a_rotation_still_receives_its_wipe_order(tree: RotationTree) -> None:
    own, _ = await tree.add_node(ZONE, "lost")
    await rotate(tree, ZONE)
    transition = lifecycle_pb2.LIFECYCLE_TRANSITION_START_EMERGENCY_DECOMMISSION
    request = node_pb2.TransitionNodeRequest(name="nodes/lost", transition=transition, reason="lost")
    await to_thread(tree.operator.call, request, ZONE)
    _, domain = await fetch_wipe_order([tree.federation.enrollment_address(ZONE)], own)
    assert domain == ZONE


async def test_parent_restored_to_before_a_rotation_learns_of_it_from_a_bundle(
    tree: RotationTree, tmp_path: Path
) -> None:
    backup, stick, child = tmp_path / "global.tar", tmp_path / "stick", f"{REGION}-control"
    data_dir = tree.hosts[ROOT].config.controller.data_dir
    await run(tree, "backup", "create", "--out", backup, at=ROOT)
    await rotate(tree, REGION)
    await tree.stop(ROOT)
    shutil.rmtree(data_dir)
    words = [str(backup), "--config", str(tree.federation.config_path(ROOT))]
    restored = await to_thread(CliRunner().invoke, restore_command, words)
    assert restored.exit_code == 0, restored.output
    await tree.start(ROOT)
    assert not tree.hosts[ROOT].links.link_up(child)

    to_parent = ("--to", f"{ROOT}-control", "--full")
    await run(tree, "bundle", "export", *to_parent, "--out", stick, at=REGION)
    await run(tree, "bundle", "import", *stick.iterdir(), at=ROOT)
    await until(lambda: tree.hosts[ROOT].links.link_up(child), "the link")
