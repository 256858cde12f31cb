"""`status` and `doctor` report where a node's keys are stored, and diagnose key problems."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from souverix.diagnosis.findings import CheckOutcome
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.node.key_status import diagnose_key
from souverix.node.link.link_status import LinkStatus
from souverix.node.link.status_socket import query_key_file, query_link_status, serve_status
from souverix.tpm.keys import NodeKeys
from souverix.trust.keys import new_tls_key, to_pem
from tools.lab.swtpm import Swtpm


def test_file_key_and_pending_tpm_migration_are_reported(tmp_path: Path) -> None:
    file = tmp_path / "identity.pem"
    assert diagnose_key(file).message.startswith("cannot read the key: ")
    file.write_bytes(to_pem(new_tls_key()))
    assert diagnose_key(file).message == f"stored in file {file}"
    (tmp_path / TPM_KEYS_FILE).touch()
    assert diagnose_key(file).outcome is CheckOutcome.WARNING


def test_every_tpm_error_has_a_suggested_fix(new_tpm: Callable[..., Swtpm], tmp_path: Path) -> None:
    swtpm, file = new_tpm(), tmp_path / "identity.pem"
    file.write_bytes(NodeKeys.create(swtpm.tpm).to_pem())
    assert diagnose_key(file).message == f"stored in the TPM at {swtpm.path}, endorsement key {swtpm.fingerprints[0]}"
    for fault, fix in (
        (swtpm.clear, "re-enrolls automatically"),
        (swtpm.replace, "must approve"),
        (swtpm.stop, "without clearing"),
    ):
        fault()
        found = diagnose_key(file)
        assert found.outcome is CheckOutcome.FAILED
        assert fix in found.fix


@pytest.mark.parametrize("file", [Path("/etc/key.pem"), None])
async def test_running_agent_reports_its_key_file(tmp_path: Path, file: Path | None) -> None:
    async with serve_status(tmp_path, lambda: LinkStatus(True, "linked"), file):
        assert await asyncio.to_thread(query_key_file, tmp_path) == file
        assert await asyncio.to_thread(query_link_status, tmp_path) == (True, "linked")
