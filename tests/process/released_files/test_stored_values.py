"""This build reads the same values from a release's files as that release did."""

import json
from dataclasses import asdict
from types import ModuleType

import jsonschema
import pytest

from souverix.node.updates.config_files.generations import _Journal
from souverix.node.updates.verification import _Ledger
from souverix.settings.stored import from_stored_table
from tests.process.released_files import agent_files, helm, pinned_node, settings, tpm_node
from tests.process.released_files.kinds import KINDS
from tests.process.released_files.recording import Recording, find_differences


def test_every_kind_has_a_file_and_every_file_has_a_kind(recording: Recording) -> None:
    paths = (path for path in recording.directory.rglob("*") if path.is_symlink() or path.is_file())
    files = [path.relative_to(recording.directory) for path in paths]
    patterns = [(kind, pattern) for kind, patterns in KINDS.items() for pattern in patterns]

    assert not [(kind, pattern) for kind, pattern in patterns if not any(file.full_match(pattern) for file in files)]
    assert not [file for file in files if not any(file.full_match(pattern) for _, pattern in patterns)]


@pytest.mark.parametrize("part", [settings, pinned_node, tpm_node, agent_files], ids=lambda part: part.NAME)
def test_files_have_the_recorded_values(recording: Recording, part: ModuleType) -> None:
    recording.assert_same_values(part.NAME, part.read_values(recording))


@pytest.mark.parametrize(("kind", "schema"), [("release counters", _Ledger), ("configuration file journal", _Journal)])
def test_internal_records_keep_every_field(recording: Recording, kind: str, schema: type) -> None:
    """A renamed field would silently get its default. Reads the pinned node, whose journals are not encrypted."""
    files = list(recording.directory.glob(KINDS[kind][0]))
    assert files
    for file in files:
        stored = json.loads(file.read_bytes())
        rewritten = json.dumps(asdict(from_stored_table(schema, stored)))
        assert not list(find_differences(stored, json.loads(rewritten), file.name))


def test_partial_download_resumes(recording: Recording) -> None:
    assert agent_files.download_payload(recording) == [len(agent_files.PAYLOAD) // 2]


def test_buffered_telemetry_is_sent(recording: Recording) -> None:
    assert agent_files.send_buffered_spans(recording) == agent_files.UNSENT_SPANS


def test_chart_accepts_the_values_and_keeps_its_defaults(recording: Recording) -> None:
    """tests/release/packages compares the rendered objects, which requires Helm."""
    defaults, schema = helm.read_yaml(helm.CHART / "values.yaml"), (helm.CHART / "values.schema.json").read_text()
    assert not list(find_differences(helm.read_yaml(recording / "helm/defaults.yaml"), defaults))
    for file in helm.list_values_files(recording):
        jsonschema.validate(merge_values(defaults, helm.read_yaml(file)), json.loads(schema))


def merge_values(defaults: object, values: object) -> object:
    if isinstance(defaults, dict) and isinstance(values, dict):
        return defaults | {name: merge_values(defaults.get(name), value) for name, value in values.items()}
    return values
