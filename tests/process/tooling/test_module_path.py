"""Child processes do not import modules from the working directory."""

from pathlib import Path

import pytest

from controller.eventlog.child_process import run_module


async def test_a_child_process_ignores_a_module_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "souverix.py").write_text("print('planted')")
    monkeypatch.chdir(tmp_path)
    assert await run_module("souverix.inputs.toml") == b""
