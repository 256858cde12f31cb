"""uv uses the package index that the user has configured, whether for pip or for uv."""

import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from tools import run_uv


def index_with(version: str, directory: Path) -> str:
    """Creates a package index (PEP 503) with one version of the package `sample`, and returns its URL."""
    project, wheel = directory / version / "sample", f"sample-{version}-py3-none-any.whl"
    project.mkdir(parents=True)
    with ZipFile(project / wheel, "w") as archive:
        metadata = f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n"
        archive.writestr(f"sample-{version}.dist-info/METADATA", metadata)
    (project / "index.html").write_text(f'<a href="{wheel}">{wheel}</a>')
    return project.parent.as_uri()


@pytest.mark.parametrize(
    ("variable", "expected"),
    [("UNRELATED", "1.0"), ("PIP_INDEX_URL", "2.0"), ("UV_INDEX_URL", "2.0"), ("UV_DEFAULT_INDEX", "2.0")],
)
def test_pip_conf_applies_unless_a_variable_overrides_it(variable: str, expected: str, tmp_path: Path) -> None:
    pip_conf = tmp_path / "pip.conf"
    pip_conf.write_text(f"[global]\nindex-url = {index_with('1.0', tmp_path)}\n")
    resolved = subprocess.check_output(
        [sys.executable, run_uv.__file__, "pip", "compile", "--offline", "-"],
        input="sample",
        cwd=tmp_path,
        env={"HOME": str(tmp_path), "PIP_CONFIG_FILE": str(pip_conf), variable: index_with("2.0", tmp_path)},
        text=True,
    )
    assert f"sample=={expected}" in resolved
