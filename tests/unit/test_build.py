"""Dependency pins are consistent, and generated packages match proto/."""

import re
import tomllib
from importlib.metadata import entry_points, requires
from itertools import chain
from pathlib import Path

import pytest
from google.protobuf import __version__ as protobuf_version
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

import hatch_build

ROOT = Path(__file__).resolve().parents[2]

MESSAGE = 'syntax = "proto3";\npackage {package};\nmessage {name} {{}}\n'


def write_proto(root: Path, path: str, name: str) -> None:
    target = root / "proto" / path
    target.parent.mkdir(parents=True, exist_ok=True)
    package = ".".join(Path(path).parent.parts)
    target.write_text(MESSAGE.format(package=package, name=name))


def test_minimum_runtime_version_supports_the_generated_code() -> None:
    marker = "# Protobuf Python Version: "
    generated = (ROOT / "souverix" / "etcdrpc" / "etcdrpc_pb2.py").read_text().splitlines()
    compiler = Version(next(line for line in generated if line.startswith(marker))[len(marker) :])
    allowed = next(
        requirement
        for requirement in map(Requirement, requires("souverix-control-plane") or [])
        if requirement.name == "protobuf"
    )
    oldest = min(Version(bound.version) for bound in allowed.specifier if bound.operator == ">=")
    assert oldest >= compiler
    assert Version(protobuf_version) in allowed.specifier


def test_a_build_and_make_proto_run_the_same_compiler() -> None:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    build = {line for line in pyproject["build-system"]["requires"] if "grpcio-tools" in line}
    development = {line for line in pyproject["dependency-groups"]["dev"] if "grpcio-tools" in line}
    assert len(build) == 1
    assert build == development


def test_lock_file_pins_every_dependency_by_hash_and_contains_no_hosts() -> None:
    text = (ROOT / "requirements.lock").read_text()
    assert "://" not in text
    locked = re.findall(r"^(\S+)==(\S+).*\n +--hash=sha256:", text, re.MULTILINE)
    assert len(locked) == len(re.findall(r"^[^#\s]", text, re.MULTILINE))
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    declared = chain(
        pyproject["project"]["dependencies"],
        *pyproject["project"]["optional-dependencies"].values(),
        *pyproject["dependency-groups"].values(),
    )
    for requirement in map(Requirement, declared):
        pins = [pin for name, pin in locked if name == canonicalize_name(requirement.name)]
        assert list(requirement.specifier.filter(pins)), f"{requirement}: run `make lock`"


def test_the_main_distribution_has_the_version_and_dependencies_of_the_client() -> None:
    main, client = (
        tomllib.loads((directory / "pyproject.toml").read_text())["project"] for directory in (ROOT, ROOT / "client")
    )
    assert client["version"] == main["version"]
    assert set(client["dependencies"]) <= set(main["dependencies"])


def test_the_commands_are_installed() -> None:
    commands = {point.name: point.value for point in entry_points(group="console_scripts")}
    assert commands["souverix-controller"] == "controller.main:main"
    assert commands["souverix-node"] == "souverix.node.main:main"
    assert commands["souverix-fleetsim"] == "souverix.fleetsim.main:main"
    assert commands["souverixctl"] == "souverix.cli.main:main"
    assert commands["souverix-console"] == "souverix.console.main:main"
    assert commands["souverix-export"] == "souverix.export.main:main"


def test_generated_packages_are_importable(tmp_path: Path) -> None:
    write_proto(tmp_path, "souverix/agent/v1/a.proto", "First")
    write_proto(tmp_path, "souverix/etcdrpc/b.proto", "Second")
    assert hatch_build.generate(tmp_path) == 2
    made = {str(path.relative_to(tmp_path / "souverix")) for path in tmp_path.glob("souverix/agent/**/*.py*")}
    assert made == {
        "agent/__init__.py",
        "agent/v1/__init__.py",
        "agent/v1/a_pb2.py",
        "agent/v1/a_pb2.pyi",
        "agent/v1/a_pb2_grpc.py",
    }
    assert tmp_path.joinpath("souverix", "etcdrpc", "b_pb2.py").exists()


def test_generation_removes_only_modules_whose_proto_was_deleted(tmp_path: Path) -> None:
    write_proto(tmp_path, "souverix/agent/v1/a.proto", "First")
    write_proto(tmp_path, "souverix/internal/v1/b.proto", "Second")
    hatch_build.generate(tmp_path)
    kept = tmp_path / "souverix/agent/v1/a_pb2.py"
    written_at = kept.stat().st_mtime_ns
    tmp_path.joinpath("proto/souverix/internal/v1/b.proto").unlink()
    hatch_build.generate(tmp_path)
    assert not tmp_path.joinpath("souverix/internal/v1/b_pb2.py").exists()
    assert kept.stat().st_mtime_ns == written_at


def test_compile_error_leaves_the_packages_unchanged(tmp_path: Path) -> None:
    write_proto(tmp_path, "souverix/agent/v1/a.proto", "First")
    hatch_build.generate(tmp_path)
    before = tmp_path.joinpath("souverix/agent/v1/a_pb2.py").read_bytes()
    tmp_path.joinpath("proto/souverix/agent/v1/a.proto").write_text("this is no contract")
    with pytest.raises(RuntimeError, match="refused"):
        hatch_build.generate(tmp_path)
    assert tmp_path.joinpath("souverix/agent/v1/a_pb2.py").read_bytes() == before
