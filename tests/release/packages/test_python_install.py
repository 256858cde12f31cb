"""pip and uv install commands from a fresh clone that work without the clone."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.support.processes.starter import ProcessStarter, free_port
from tools import run_uv
from tools.lab.waiting import DEADLINE_S

ROOT = Path(__file__).resolve().parents[3]

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A copy of the tracked files, without anything generated."""
    for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
        target = tmp_path / "clone" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target, follow_symlinks=False)
    return tmp_path / "clone"


def start_dev(start_process: ProcessStarter, programs: Path) -> str:
    """Returns the output of dev mode once its node is connected."""
    command = (programs / "souverix-controller", "dev", f"--port={free_port()}")
    dev = start_process("dev", command, env={"PYTHONPATH": ""})
    dev.wait_for_log("Press Ctrl-C")
    return dev.log()


def test_pip_installs_without_extras(clone: Path, tmp_path: Path, start_process: ProcessStarter) -> None:
    venv = tmp_path / "venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    subprocess.run([*run_uv.PIP, f"--python={venv}", "install", "--no-compile", "."], cwd=clone, check=True)
    shutil.rmtree(clone)

    assert "pip install '.[console]'" in start_dev(start_process, venv / "bin")


def test_uv_installs_a_complete_console(clone: Path, tmp_path: Path, start_process: ProcessStarter) -> None:
    directories = {"UV_TOOL_DIR": str(tmp_path / "tools"), "UV_TOOL_BIN_DIR": str(tmp_path / "bin")}
    install = [sys.executable, run_uv.__file__, "tool", "install", f"--python={sys.executable}"]
    subprocess.run([*install, ".[console]"], cwd=clone, env=os.environ | directories, check=True)
    shutil.rmtree(clone)

    [url] = re.findall(r"http://\S+", start_dev(start_process, tmp_path / "bin"))
    with httpx.Client(follow_redirects=True, timeout=DEADLINE_S, trust_env=False) as browser:
        page = browser.get(url).raise_for_status()
        browser.get(page.url.join("/static/vendor/htmx.min.js")).raise_for_status()
