"""Checks that the tests of both log backends share."""

import json
from collections.abc import Sequence

from controller.config.file import load_config
from tests.fleet.fleet import Controller
from tests.fleet.released_data.full.answers import Schema, collect_answers
from tests.fleet.released_data.full.archive import ANSWERS_FILE, SCHEMA_FILE
from tests.fleet.released_data.full.differences import find_differences
from tests.fleet.released_data.full.federation import Federation

#: The checkpoint and the index that a controller rebuilds from its log and its blobs.
_REBUILDABLE_FILES = ("store.sqlite", "sboms.sqlite")
_MAX_SHOWN_DIFFERENCES = 50


def assert_same_answers(federation: Federation, hosts: Sequence[str], *, rebuilds: bool) -> None:
    """Asserts that each controller answers as the release did, optionally from its log alone."""
    schema = Schema((federation.directory / SCHEMA_FILE).read_bytes())
    recorded = json.loads((federation.directory / ANSWERS_FILE).read_text())
    differences = []
    assert hosts
    for host in hosts:
        for name in _REBUILDABLE_FILES if rebuilds else ():
            (federation[host].data_dir / name).unlink()
        answers = collect_answers(federation, host, schema)
        domain = load_config(federation[host].settings_file).controller.domain
        found = find_differences(recorded[host], answers, domain, federation.resume_time_s)
        differences += [f"{host}: {difference}" for difference in found]
    assert not differences, "\n".join([f"{len(differences)} differences:", *differences[:_MAX_SHOWN_DIFFERENCES]])


def get_rollout_state(at: Controller, kind: str, name: str) -> str:
    """Returns the state of the rollout of a "policy" or "job", such as "RUNNING"."""
    resource = (
        at.ctl("get job -o json", name).json["job"] if kind == "job" else at.ctl("get rollout -o json", name).json
    )
    return str(resource["rollout"]["state"]).removeprefix("ROLLOUT_STATE_")


def count_script_runs(federation: Federation, *nodes: str) -> list[int]:
    return [sum(run.node == node for run in federation.scripts.runs) for node in nodes]
