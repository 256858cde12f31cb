"""Each Debian package's Python environment contains exactly the libraries that its commands import."""

import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path
from typing import Any

import grimp
import pytest
from packaging.utils import canonicalize_name

from souverix.node.host.measurements import PROGRAM_PACKAGES

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
ENVIRONMENTS = tomllib.loads((ROOT / "deploy" / "debian" / "environments.toml").read_text())

#: Every environment has the modules directly in `souverix`.
IN_ALL = {"souverix", *(f"souverix.{file.stem}" for file in ROOT.glob("souverix/*.py"))}

#: Many distributions share this package, so an import does not tell which of them is meant.
TELEMETRY = "opentelemetry"

#: One of them depends on it.
BY_TELEMETRY = {"prometheus-client"}


def package_of(module: str) -> str:
    """Returns the unit that an environment includes either entirely or not at all."""
    parts = module.split(".")
    return ".".join(parts[:2]) if parts[0] == "souverix" else parts[0]


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    packages = PROJECT["tool"]["importlinter"]["root_packages"]
    return grimp.build_graph(*packages, include_external_packages=True, cache_dir=None)


@pytest.mark.parametrize("environment", ENVIRONMENTS.values(), ids=ENVIRONMENTS)
def test_environment_contains_all_imported_libraries(graph: grimp.ImportGraph, environment: dict[str, Any]) -> None:
    scripts = PROJECT["project"]["scripts"]
    programs = {package_of(scripts[program]) for program in environment["programs"]}
    modules = {module for program in programs for module in graph.find_upstream_modules(program, as_package=True)}
    if "souverix.templates.rendering" in modules:  # it starts this one as a process
        modules |= graph.find_upstream_modules("souverix.templates.sandbox")
    if "souverix.pkcs11.process" in modules:  # likewise
        modules |= graph.find_upstream_modules("souverix.pkcs11.worker")
    libraries = {module for module in modules if graph.is_module_squashed(module)}
    packages = {package_of(module) for module in modules - libraries} - IN_ALL | programs
    assert environment["packages"] == sorted(packages)

    distributions = packages_distributions()
    needed = {
        canonicalize_name(distribution)
        for library in libraries
        if library != TELEMETRY
        for distribution in distributions.get(library.partition(".")[0], [])
    }
    listed = {name for name in environment["libraries"] if not name.startswith(TELEMETRY)}
    assert listed == needed - BY_TELEMETRY


def test_the_agent_measures_all_its_packages() -> None:
    assert [f"souverix.{package}" for package in PROGRAM_PACKAGES] == ENVIRONMENTS["node"]["packages"]
