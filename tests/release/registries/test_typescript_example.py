"""The API guide's TypeScript example works with its packages from npm."""

import subprocess
from pathlib import Path

from tests.conftest import find_program
from tests.process.api_examples import check_example, copy_sources, run_example_controller


def test_typescript_example(buf_binary: Path, tmp_path: Path) -> None:
    copy_sources(tmp_path)
    example = tmp_path / "client" / "examples" / "typescript"
    install = ("install", "--ignore-scripts", "--no-audit")

    subprocess.run([find_program("npm"), *install], cwd=example, check=True)
    subprocess.run([buf_binary, "generate"], cwd=example, check=True)

    with run_example_controller(tmp_path / "federation") as users:
        check_example(users, find_program("node"), example / "ping.ts")
