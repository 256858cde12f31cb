"""Only the updater service can read the values of a Helm release, because they can contain secrets."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from souverix.node.updates.declaration import BUILTIN_UPDATERS_DIR


@pytest.mark.parametrize(("has_old_values", "has_new_values"), [(False, True), (True, True), (True, False)])
def test_an_update_leaves_the_values_private(tmp_path: Path, has_old_values: bool, has_new_values: bool) -> None:
    values, new_values = tmp_path / "config.json", tmp_path / "new.json"
    new_values.write_text('{"password": "new"}')
    if has_old_values:
        values.write_text('{"password": "old"}')
        values.chmod(0o644)
    environment = {
        "PATH": os.defpath,
        "PYTHONPATH": os.pathsep.join(sys.path),
        "KUBECONFIG": str(tmp_path / "no-cluster"),
        "DIRECTORY": str(tmp_path),
        "SOUVERIX_DIR": str(tmp_path),
        "SOUVERIX_PYTHON": sys.executable,
        "SOUVERIX_VERSION": "",
        "SOUVERIX_CONFIG": str(new_values) if has_new_values else "",
    }

    # The values are written first. The updater then stops, because it has no cluster.
    result = subprocess.run([BUILTIN_UPDATERS_DIR / "helm", "apply"], env=environment, capture_output=True, check=False)

    assert b"no cluster is configured" in result.stderr
    assert ("new" in values.read_text()) == has_new_values
    assert values.stat().st_mode & 0o777 == 0o600
