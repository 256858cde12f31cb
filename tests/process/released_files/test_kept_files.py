"""The keys, exports and resource files that users have kept from a release still work."""

import shutil
from pathlib import Path

import pytest

from tests.fleet.fleet import Controller, Fleet
from tests.process.released_files import federation, hsm
from tests.process.released_files.recording import Recording
from tests.support.processes.softhsm import create_softhsm


def test_files_have_the_recorded_values(recording: Recording, fleet: Fleet) -> None:
    recording.assert_same_values(federation.NAME, federation.read_values(recording, fleet))


def test_offline_keys_grant_a_signing_key_and_restore_a_backup(fleet: Fleet) -> None:
    fleet.launch(root := fleet.root)

    root.change_key()
    root.restore(root.back_up())

    assert "edge-1" in root.node_ids(include_subtree=True)


def test_root_key_chain_is_published_and_its_new_key_signs(recording: Recording, fleet: Fleet) -> None:
    fleet.launch(root := fleet.root)
    chain = recording / "kept/root-chain.bin"

    root.ctl("pki root publish", chain)

    public_key = root.ctl("federation change-key").out.strip()
    root.grant_key(public_key, "--chain", chain, root_key=recording / "kept/next-root-key.pem")


def test_encrypted_ca_keys_issue_certificates(recording: Recording, fleet: Fleet, tmp_path: Path) -> None:
    ctl, pending = fleet.root.ctl, recording / "kept/pending-ca"
    passphrase = ("--passphrase-file", fleet.offline_dir / "passphrase")

    request, signed = pending / "request.csr", tmp_path / "signed"
    ctl("pki issue-ca global --ca-dir", fleet.offline_dir, *passphrase, "--csr", request, "--out", signed)
    shutil.copytree(signed, pending, dirs_exist_ok=True)
    ctl("pki issue user carol --ca-dir", pending, *passphrase, "--out", tmp_path / "carol")

    assert "user/carol" in ctl("pki inspect --roots", fleet.offline_dir / "roots.pem", tmp_path / "carol").out


def test_resource_files_match_the_federation_and_their_secrets_apply(recording: Recording, fleet: Fleet) -> None:
    fleet.launch(root := fleet.root)
    root.ctl("delete node unexported")

    # The recorded federation has an open conflict, which is the only difference.
    plan = root.ctl("diff -o json -f", recording / "kept/resources", code=9).json
    assert (plan["changes"], [conflict["resource"] for conflict in plan["conflicts"]]) == ([], ["node edge-1"])
    root.ctl("apply --yes -f", recording / "kept/secrets.yaml")

    assert "token" in root.ctl("get secrets").out


@pytest.mark.parametrize("domain", [federation.REQUESTING_SITE, federation.ADMITTED_SITE])
def test_join_by_files_completes(recording: Recording, fleet: Fleet, domain: str) -> None:
    fleet.launch(root := fleet.root)
    site, files = Controller(fleet, domain, root), recording / f"kept/join/{domain}"
    site.admin = f"{domain}-admin"

    if domain == federation.REQUESTING_SITE:
        root.ctl("pki admit", files / "request", "--out", files / "answer")
    site.install("join", (files / "token").read_text(), "--answer", files / "answer", "--admin", site.admin)

    site.issue_admin_certificate()
    fleet.partition(site)
    fleet.launch(site)
    root.send_bundle(site)
    assert "sip" in site.ctl("get policy global/sip").out


def test_hsm_key_references_sign(recording: Recording, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with create_softhsm(recording / hsm.TOKEN_DIR, monkeypatch):
        hsm.sign_statement(recording, tmp_path / "statement.json")
        hsm.souverixctl("pki issue user carol --ca-dir", recording / "hsm/ca", "--out", tmp_path / "carol")

    hsm.souverixctl("pki inspect --roots", recording / "hsm/root/roots.pem", tmp_path / "carol")
    assert (tmp_path / "statement.json").read_text() == (recording / "hsm/statement.json").read_text()
