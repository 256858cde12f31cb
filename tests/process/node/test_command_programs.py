"""Log collection, which runs journalctl."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from souverix.node.work.collected_logs import CollectedLogs


def test_log_collection_includes_the_journal_and_explains_missing_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl = tmp_path / "journalctl"
    journalctl.write_text('#!/bin/sh\necho "journal of $2"\n')
    journalctl.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    logs = CollectedLogs(["gateway.service", "/nowhere/log"], tmp_path)
    archive = b"".join(logs.collect().chunks.values())
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        found = {entry.name: tar.extractfile(entry) for entry in tar}
        assert {name: file.read() for name, file in found.items() if file} == {
            "gateway.service": b"journal of gateway.service\n",
            "nowhere/log": b"failed to read /nowhere/log: No such file or directory\n",
        }
