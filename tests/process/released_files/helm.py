"""Records values files for the Helm chart, the chart's defaults, and the objects that Helm renders from them."""

import subprocess
from pathlib import Path
from typing import Any

import yaml

import souverix
from tests.process.released_files.recording import Recording, list_field_paths
from tests.process.released_files.settings import INPUTS

NAME = "helm"

#: The chart of the checkout that the product is imported from.
CHART = Path(souverix.__file__).parents[1] / "deploy/helm/souverix"

#: These depend on the chart's version, or on the order of settings.
_UNSTABLE_KEYS = ("app.kubernetes.io/version", "helm.sh/chart", "checksum/settings")


def record(recording: Recording, helm: Path) -> None:
    recording.write("helm/defaults.yaml", (CHART / "values.yaml").read_bytes())
    for file in (*CHART.parent.glob("examples/*.yaml"), *INPUTS.glob("*.yaml")):
        recording.write(f"helm/values/{file.name}", file.read_bytes())
    written = {path for file in list_values_files(recording) for path in list_field_paths(read_yaml(file))}
    missing = list_field_paths(read_yaml(CHART / "values.yaml")) - written
    assert not missing, f"add these values to {INPUTS}/*.yaml: {sorted(missing)}"
    recording.save_values(NAME, render(recording, helm))


def list_values_files(recording: Recording) -> list[Path]:
    return sorted((recording / "helm/values").iterdir())


def read_yaml(file: Path) -> dict[str, Any]:
    return yaml.safe_load(file.read_text())


def render(recording: Recording, helm: Path) -> dict[str, Any]:
    """Returns the objects that an upgrade with each values file renders, without generated keys and versions."""
    results = {}
    for file in list_values_files(recording):
        command = [helm, "template", "site", CHART, "--is-upgrade", "--values", file, "--set=image.tag=pinned"]
        text = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
        results[file.name] = objects = {}
        for item in yaml.safe_load_all(text):
            if item["kind"] == "Secret":
                item["data"] = sorted(item["data"])
            objects[f"{item['kind']}/{item['metadata']['name']}"] = _drop_unstable_keys(item)
    return results


def _drop_unstable_keys(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {key: _drop_unstable_keys(item) for key, item in value.items() if key not in _UNSTABLE_KEYS}
