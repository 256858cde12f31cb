"""Runs the programs in client/examples against a controller with mTLS and RBAC."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tools.docs.sources import ROOT
from tools.lab.federation import LocalFederation
from tools.lab.processes import TOOLS
from tools.lab.tunnels import wait_for_node
from tools.lab.waiting import DEADLINE_S

NODE = "edge-7"


@contextmanager
def example_federation(directory: Path) -> Iterator[LocalFederation]:
    """Runs a controller and a node. Alice is an operator, and Bob is a viewer."""
    with LocalFederation(directory, [TOP]) as federation:
        federation.start_all()
        federation.start_agent("global", NODE)
        ctl = Ctl.at(federation, "global")
        for user, role in (("alice", "operator"), ("bob", "viewer")):
            ctl("create", "role-binding", "global", f"--role={role}", f"--member=user:{user}")
        wait_for_node(federation, NODE)
        yield federation


def copy_sources(directory: Path) -> None:
    """Copies the inputs of `buf generate`, as a fresh clone has them."""
    generated = shutil.ignore_patterns("gen", "node_modules")
    for name in ("proto", "client"):
        shutil.copytree(ROOT / name, directory / name, ignore=generated)
    for name in ("buf.yaml", "buf.gen.yaml"):
        shutil.copy(ROOT / name, directory)


def check_example(federation: LocalFederation, *command: str | Path) -> None:
    """Checks that an example prints the ping's result for an operator, and fails for a viewer."""

    def run_as(user: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*command, federation.address("global"), federation.context("global", user).tls, NODE],
            env={**os.environ, "PATH": f"{TOOLS / 'bin'}{os.pathsep}{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )

    allowed = run_as("alice")
    assert allowed.returncode == 0, allowed.stderr
    assert NODE in allowed.stdout
    assert "DELIVERY_STATE_SUCCEEDED" in allowed.stdout

    denied = run_as("bob")
    assert denied.returncode != 0
    assert "user:bob" in denied.stderr
