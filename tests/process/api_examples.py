"""Runs the API guide's examples against a controller that is installed as the deployment guide describes."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from souverix.trust.certificates import to_pem
from souverix.v1 import node_pb2
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tools.docs.sources import ROOT
from tools.lab.federation import LocalFederation
from tools.lab.processes import TOOLS
from tools.lab.waiting import DEADLINE_S, wait_until

#: The `--host` of the controllers. Unlike an IP address, a DNS name is not included in their certificates.
HOST = "localhost"
NODE = "edge-7"
PATH = os.pathsep.join([str(Path(sys.executable).parent), str(TOOLS / "bin"), os.environ["PATH"]])


@dataclass(frozen=True)
class ExampleUsers:
    """The output of `souverixctl config env` for the users of one controller."""

    operator: Mapping[str, str]
    viewer: Mapping[str, str]
    #: The operator, with only the domain's own CA in `roots.pem`, as recommended after a theft.
    pinned_operator: Mapping[str, str]


@contextmanager
def run_example_controller(directory: Path) -> Iterator[ExampleUsers]:
    """Runs a controller and a node. Alice is the operator, and Bob is the viewer."""
    with LocalFederation(directory, [TOP], advertised_host=HOST) as federation:
        federation.start_all()
        start_node(federation, "global")
        operator, viewer = (
            Ctl("", SOUVERIX_CONTEXTS=str(sign_in(federation, user, role)))("config", "env", "-o", "json").json
            for user, role in (("alice", "operator"), ("bob", "viewer"))
        )
        pinned = directory / "pinned"
        pinned.mkdir()
        (pinned / "identity.pem").symlink_to(Path(operator["CERTS"], "identity.pem"))
        (pinned / "roots.pem").write_bytes(to_pem([federation.certificates.issuer("global").certificate]))
        yield ExampleUsers(operator, viewer, operator | {"CERTS": str(pinned)})


def start_node(federation: LocalFederation, domain: str) -> None:
    """Starts `NODE`, and waits until the root knows that it is connected."""
    federation.start_agent(domain, NODE)
    with federation.client("global") as root:
        wait_until(lambda: root.call(node_pb2.ListNodesRequest(filter="mode = LIVE")).nodes, NODE)


def sign_in(federation: LocalFederation, user: str, *roles: str) -> Path:
    """Grants roles in the root domain, runs `souverixctl auth join`, and returns the user's contexts file."""
    admin, home = Ctl.at(federation, "global"), federation.directory / user
    home.mkdir()
    for role in roles:
        admin("create", "role-binding", "global", f"--role={role}", f"--member=user:{user}")
    admin("create", "token", "global", f"--user={user}", f"--out={home / 'token'}")
    Ctl("", SOUVERIX_CONTEXTS=str(home / "contexts.toml"))("auth", "join", f"--from-file={home / 'token'}")
    return home / "contexts.toml"


def run_shell(commands: str, home: Path, **variables: str) -> str:
    """Runs commands that must succeed, and returns their standard output."""
    environment = {"PATH": PATH, "HOME": str(home), **variables}
    result = subprocess.run(
        ["sh", "-euc", commands], cwd=home, env=environment, capture_output=True, text=True, timeout=2 * DEADLINE_S
    )
    assert result.returncode == 0, f"{commands}\n{result.stdout}{result.stderr}"
    return result.stdout


def copy_sources(directory: Path) -> None:
    """Copies the inputs of `buf generate`, as a fresh clone has them."""
    generated = shutil.ignore_patterns("gen", "node_modules")
    for name in ("proto", "client"):
        shutil.copytree(ROOT / name, directory / name, ignore=generated)
    for name in ("buf.yaml", "buf.gen.yaml"):
        shutil.copy(ROOT / name, directory)


def check_example(users: ExampleUsers, *command: str | Path) -> None:
    """Checks that an example prints the ping's result for an operator, and fails for a viewer."""

    def run_with(variables: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PATH": PATH, **variables}
        return subprocess.run([*command, NODE], env=environment, capture_output=True, text=True, timeout=DEADLINE_S)

    for allowed in map(run_with, (users.operator, users.pinned_operator)):
        assert allowed.returncode == 0, allowed.stderr
        assert NODE in allowed.stdout
        assert "SUCCEEDED" in allowed.stdout

    denied = run_with(users.viewer)
    assert denied.returncode != 0
    assert "user:bob" in denied.stderr
