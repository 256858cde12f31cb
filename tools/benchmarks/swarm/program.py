"""Builds the load generator. Its messages are generated from `proto/`, so it speaks this build's protocol."""

import shutil
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

from google.protobuf.descriptor import FileDescriptor

from souverix.agent.v1 import nodelink_pb2

SOURCES = Path(__file__).resolve().parent
ROOT = SOURCES.parents[2]
BUILT = ROOT / "build" / "swarm"

_MODULE = "souverix.tools/swarm"
_PACKAGES = {"souverix.v1": "generated/v1", "souverix.agent.v1": "generated/agent"}


def build() -> Path:
    """Returns the program. Go compiles only what has changed; the first build takes half a minute.

    Raises `FileNotFoundError` without Go, and `CalledProcessError`.
    """
    if shutil.which("go") is None:
        raise FileNotFoundError("this benchmark builds its load generator, and needs Go on PATH")
    plugin, program = BUILT / "protoc-gen-go", BUILT / "swarm"
    _go_build(plugin, "google.golang.org/protobuf/cmd/protoc-gen-go")
    contract = _with_imports(nodelink_pb2.DESCRIPTOR)
    shutil.rmtree(SOURCES / "generated", ignore_errors=True)
    protoc = [
        *(sys.executable, "-P", "-m", "grpc_tools.protoc", f"--plugin={plugin}"),
        *(f"-I{ROOT / 'proto'}", f"-I{files('grpc_tools') / '_proto'}"),
        *(f"--go_out={SOURCES}", f"--go_opt=module={_MODULE}"),
        *(f"--go_opt=M{file.name}={_MODULE}/{_PACKAGES[file.package]}" for file in contract),
    ]
    subprocess.run([*protoc, *(file.name for file in contract)], check=True)
    _go_build(program, ".")
    return program


def _go_build(program: Path, package: str) -> None:
    subprocess.run(["go", "build", "-trimpath", "-o", program, package], cwd=SOURCES, check=True)


def _with_imports(file: FileDescriptor) -> set[FileDescriptor]:
    """Returns a proto file and its transitive imports within the API."""
    own = (dependency for dependency in file.dependencies if dependency.package in _PACKAGES)
    return {file}.union(*map(_with_imports, own))
