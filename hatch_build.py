"""Generates the contract's packages within `souverix` from `proto/`. They are not committed.

It is a build hook of hatch, so that both a plain and an editable install work from a clone. `make proto` runs it as a
command.

Only files that differ are written, and modules without a .proto file are deleted. So processes can import the
packages at the same time.
"""

from __future__ import annotations

import os
import sys
import tempfile
from importlib.resources import files
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

GENERATED_PACKAGES = ("souverix/v1", "souverix/agent", "souverix/internal", "souverix/etcdrpc")

#: All .proto files with their comments, for gRPC reflection.
DESCRIBED = Path("souverix", "contract.binpb")


def generate(root: Path) -> int:
    """Updates the generated packages below `root` from `root/proto`. Returns the number of compiled .proto files.

    Raises `RuntimeError` if one does not compile. The packages are not changed then.
    """
    proto_dir = root / "proto"
    sources = sorted(str(path.relative_to(proto_dir)) for path in proto_dir.rglob("*.proto"))
    with tempfile.TemporaryDirectory() as scratch:
        if sources:
            _compile(proto_dir, sources, Path(scratch))
        wanted = _read_packages(Path(scratch))
    _bring_in_line(root, wanted)
    return len(sources)


def _compile(proto_dir: Path, sources: list[str], out: Path) -> None:
    well_known_types = files("grpc_tools") / "_proto"
    out.joinpath(DESCRIBED).parent.mkdir()
    status = protoc.main(
        [
            "protoc",
            f"-I{proto_dir}",
            f"-I{well_known_types}",
            f"--python_out={out}",
            f"--pyi_out={out}",
            f"--grpc_python_out={out}",
            f"--descriptor_set_out={out / DESCRIBED}",
            "--include_source_info",
            *sources,
        ]
    )
    if status != 0:
        raise RuntimeError(f"protoc refused the files in {proto_dir}: see its messages above")
    for directory in {out.joinpath(source).parent for source in sources}:
        while directory != out / "souverix":
            directory.joinpath("__init__.py").touch()
            directory = directory.parent
    _name_replies(out)


def _name_replies(out: Path) -> None:
    """Adds the type of the reply to each request's type stub, so that `souverix.client` can infer it.

    These attributes exist only for type checkers.
    """
    for file in FileDescriptorSet.FromString(out.joinpath(DESCRIBED).read_bytes()).file:
        stub = out / file.name.replace(".proto", "_pb2.pyi")
        text = stub.read_text()
        for method in (method for service in file.service for method in service.method):
            request, reply = (
                name.rpartition(".")[2] for name in (method.input_type, method.output_type)
            )
            begin = f"class {request}(_message.Message):\n"
            attribute = "__replies__" if method.server_streaming else "__reply__"
            text = text.replace(begin, f"{begin}    {attribute}: {reply}\n")
        stub.write_text(text)


def _read_packages(root: Path) -> dict[Path, bytes]:
    """Returns all generated files below `root`, by relative path."""
    patterns = [f"{package}/**/*.py{end}" for package in GENERATED_PACKAGES for end in ("", "i")]
    return {
        path.relative_to(root): path.read_bytes()
        for pattern in (*patterns, str(DESCRIBED))
        for path in root.glob(pattern)
    }


def _bring_in_line(root: Path, wanted: dict[Path, bytes]) -> None:
    present = _read_packages(root)
    for path, content in wanted.items():
        if present.get(path) != content:
            target = root / path
            target.parent.mkdir(parents=True, exist_ok=True)
            partial = target.with_name(f".{target.name}.{os.getpid()}")
            partial.write_bytes(content)
            partial.replace(target)
    for path in present.keys() - wanted.keys():
        root.joinpath(path).unlink()


class GenerateContract(BuildHookInterface[Any]):
    """The build hook: generates the packages before hatch collects files."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Generates the packages in place, for a wheel as well as for an editable install.

        `packages` in the hook's configuration names further paths beside this file that the wheel should contain.
        """
        root = Path(__file__).resolve().parent
        generate(root)
        if version != "editable":
            for package in self.config.get("packages", ()):
                build_data["force_include"][str(root / package)] = package


if __name__ == "__main__":
    try:
        compiled = generate(Path(__file__).resolve().parent)
    except RuntimeError as error:
        sys.exit(f"proto: {error}; the generated packages stay as they were")
    print(f"proto: {compiled} files compiled into souverix")
