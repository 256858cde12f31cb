"""The API guide's examples issue a command and watch its result."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.process.api_examples import ExampleUsers, check_example, copy_sources, run_example_controller
from tools.docs.sources import ROOT

EXAMPLES = ROOT / "client" / "examples"


@pytest.fixture(scope="module")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExampleUsers]:
    with run_example_controller(tmp_path_factory.mktemp("federation")) as users:
        yield users


@pytest.mark.usefixtures("grpcurl_binary")
def test_grpcurl_example(users: ExampleUsers) -> None:
    check_example(users, EXAMPLES / "grpcurl" / "ping.sh")


def test_python_example(users: ExampleUsers) -> None:
    check_example(users, sys.executable, EXAMPLES / "python" / "ping.py")


@pytest.mark.timeout(900)  # With an empty cache, Go compiles gRPC and both plugins.
def test_go_example_with_the_output_of_buf_generate(users: ExampleUsers, buf_binary: Path, tmp_path: Path) -> None:
    go = (find_program("go"), "-C", tmp_path / "client")
    copy_sources(tmp_path)

    subprocess.run([buf_binary, "generate"], cwd=tmp_path, check=True)
    # With -trimpath, the build cache does not depend on the temporary directory.
    subprocess.run([*go, "build", "-trimpath", "-o", "ping", "./examples/go"], check=True)

    check_example(users, tmp_path / "client" / "ping")
