"""Predicts which nodes would restart or reload a component after a policy edit.

A new release always restarts a component, and so does a new configuration if the component has no templates. Otherwise
the node acts only if a rendered file or a value that no template reads changes, which
`souverix.templates.comparison` determines in a subprocess.
"""

import asyncio
import json
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from google.protobuf.struct_pb2 import Struct

from controller.features.policies.preview import get_template_payload
from controller.features.policies.risks import NodeUpdate
from controller.features.policies.sampling import MAX_EXAMPLE_NODES
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.resolution import resolve_node_release
from controller.fleet.supply.applications import find_application_blocker
from controller.fleet.supply.config_files import describe_file_drift, get_node_labels, has_templates
from controller.fleet.twin.node import find_node
from controller.readmodel.columns import NodeColumns
from controller.readmodel.held_nodes import has_report_from_before_loss
from federation.events.aspects import NODE_SPEC
from federation.state.state import FederationState
from souverix.internal.v1.assignment_pb2 import StepComponent
from souverix.settings.applications import PURGED, REMOVALS
from souverix.templates.rendering import run_sandbox
from souverix.trust.documents import struct_to_document
from souverix.trust.secret_values import has_secrets
from souverix.v1 import node_pb2, plan_pb2

#: Timeout for all comparisons of one plan, so that the controller responds before the client's deadline.
MAX_COMPARING_S: Final = 4.0

#: Maximum size of the configurations that one plan compares. The subprocess has little memory.
MAX_COMPARED_BYTES: Final = 2 * 1024 * 1024

#: Limits comparisons to one subprocess at a time.
_COMPARER: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="restarts")

#: Given a domain and a digest, returns the payload's path, or None if it is not stored or the domain may not read it.
FindPayload = Callable[[str, str], Awaitable[Path | None]]


class _Outcome(NamedTuple):
    action: plan_pb2.RestartAction = plan_pb2.RESTART_ACTION_UNSPECIFIED
    reason: str = ""


_RESTART: Final = _Outcome(plan_pb2.RESTART_ACTION_RESTART)
_INSTALL: Final = _Outcome(plan_pb2.RESTART_ACTION_INSTALL)
_REMOVE: Final = _Outcome(plan_pb2.RESTART_ACTION_REMOVE)
_PURGE: Final = _Outcome(plan_pb2.RESTART_ACTION_PURGE)
_NO_REPORT: Final = _Outcome(reason="no state has been reported yet")
_OUTDATED_REPORT: Final = _Outcome(
    reason="unknown, because no state has been reported since the controller lost writes"
)
_NOT_COMPARED: Final = _Outcome(reason="the files were not compared within the preview's limits")
_NO_PAYLOAD: Final = _Outcome(reason="this controller does not have the release archive")
_NO_CONFIGURATION: Final = _Outcome(reason="this controller does not have the current configuration")
_UNHEALTHY: Final = _Outcome(reason="the node is unhealthy")

#: For each action that avoids a restart, the health values at which a component restarts anyway.
_RESTARTING_HEALTHS: Final = {
    plan_pb2.RESTART_ACTION_RELOAD: (node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED),
    plan_pb2.RESTART_ACTION_NONE: (node_pb2.RUNTIME_HEALTH_FAILED,),
}

#: The outcome for each result of the subprocess.
_OUTCOMES: Final = {
    "RESTART": _RESTART,
    "RELOAD": _Outcome(plan_pb2.RESTART_ACTION_RELOAD),
    "NONE": _Outcome(plan_pb2.RESTART_ACTION_NONE),
    "ERROR": _Outcome(reason="the templates could not be rendered; see `souverixctl get files`"),
}


@dataclass(frozen=True, slots=True)
class _Change:
    """A new configuration for one component on a group of equivalent nodes."""

    current: node_pb2.ComponentState
    configuration: Struct
    has_file_drift: bool
    domain: str
    #: The digest of the release archive, or empty if there is none.
    payload: str
    rows: Rows


class RestartPlan:
    """Collects the updates of a plan, and determines how they affect running components."""

    def __init__(
        self, state: FederationState, columns: NodeColumns, max_nodes: int, observed_domains: set[str]
    ) -> None:
        """Templates that depend on the node are rendered for at most `max_nodes` nodes per release. The nodes in
        `observed_domains` are observe-only, and never restart.
        """
        self._observed_domains = observed_domains
        self._state, self._columns, self._max_nodes = state, columns, max_nodes
        self._changes: list[_Change] = []
        self._size_bytes = 0
        self._restarts: dict[tuple[str, _Outcome], plan_pb2.PlannedRestart] = {}

    def add(self, node: AssignedNode, update: NodeUpdate, rows: Rows) -> None:
        """Adds the update of `node`, which represents all nodes in `rows`."""
        rows = self._exclude_observed(rows)
        for component in update.components if len(rows) else ():
            name, spec = component.name, update.specs[component.name]
            current = node.report.get_component_state(name)
            if not _is_installed(current) or current.is_unmanaged or spec.updater in REMOVALS:
                continue
            keeps_release = node.is_running(StepComponent(name=name, version=component.version))
            is_templated = current.HasField("files") or has_templates(spec.configuration)
            if not (keeps_release and is_templated):
                self._count(name, _RESTART, rows)
            elif current.config_hash and not current.HasField("configuration"):
                self._count(name, _NO_CONFIGURATION, rows)
            else:
                self._queue(node, current, spec.configuration, rows)

    def add_installations(self, node: AssignedNode, update: NodeUpdate, rows: Rows) -> None:
        """Adds the installations and removals of an update, which `add` omits."""
        rows, actual = self._exclude_observed(rows), node.report.actual
        for component in update.components:
            name, updater = component.name, component.updater
            current = node.report.get_component_state(name)
            if updater and find_application_blocker(actual, name, updater):
                continue
            if not actual.ByteSize():
                self._count(name, _NO_REPORT, rows)
            elif updater in REMOVALS:
                self._count(name, _PURGE if updater == PURGED else _REMOVE, rows)
            elif (updater or not node.report.is_missing(name)) and not _is_installed(current):
                self._count(name, _INSTALL, rows)

    async def predict(self, find_payload: FindPayload) -> list[plan_pb2.PlannedRestart]:
        """Compares the rendered files of the added updates, and returns the nodes by component and action."""
        deadline_s = time.monotonic() + MAX_COMPARING_S
        archives = {
            (domain, payload): await find_payload(domain, payload) if payload else Path(os.devnull)
            for domain, payload in {(change.domain, change.payload) for change in self._changes}
        }
        changes_by_archive: dict[Path, list[_Change]] = defaultdict(list)
        for change in self._changes:
            if archive := archives[change.domain, change.payload]:
                changes_by_archive[archive].append(change)
            else:
                self._count(change.current.name, _NO_PAYLOAD, change.rows)
        for archive, changes in changes_by_archive.items():
            await self._compare(archive, changes, deadline_s)
        return [self._restarts[key] for key in sorted(self._restarts)]

    def _exclude_observed(self, rows: Rows) -> Rows:
        if not self._observed_domains:
            return rows
        managed_rows: Rows = rows[~self._columns.in_domains(self._observed_domains, rows)]
        return managed_rows

    def _queue(self, node: AssignedNode, current: node_pb2.ComponentState, configuration: Struct, rows: Rows) -> None:
        self._size_bytes += current.configuration.ByteSize() + configuration.ByteSize()
        if self._size_bytes > MAX_COMPARED_BYTES:
            self._count(current.name, _NOT_COMPARED, rows)
            return
        release = resolve_node_release(
            node.assignments.supply_policy, node.domain, node.subject, current.name, current.version
        )
        payload = get_template_payload(release) if release else ""
        labels = self._read_labels(node.domain, node.subject)
        drift, _ = describe_file_drift(current.files, labels)
        self._changes.append(_Change(current, configuration, bool(drift), node.domain, payload, rows))

    async def _compare(self, archive: Path, changes: Sequence[_Change], deadline_s: float) -> None:
        requests, remaining_count = [], self._max_nodes
        for change in changes:
            node_ids = self._get_ids(change.rows[:remaining_count])
            remaining_count -= len(node_ids)
            requests.append(await self._build_request(change, node_ids))
        results = await asyncio.get_running_loop().run_in_executor(
            _COMPARER, _run_comparison, archive, requests, deadline_s
        )
        for change, outcomes in zip(changes, results, strict=True):
            name, default = change.current.name, outcomes.pop("", _NOT_COMPARED)
            positions: dict[_Outcome, list[int]] = defaultdict(list)
            for position, node_id in enumerate(self._get_ids(change.rows[: self._max_nodes])):
                positions[outcomes.get(node_id, default)].append(position)
            for outcome, selected in positions.items():
                self._count(name, outcome, change.rows[selected])
            self._count(name, default, change.rows[self._max_nodes :])
            await asyncio.sleep(0)

    async def _build_request(self, change: _Change, node_ids: Sequence[str]) -> dict[str, Any]:
        await asyncio.sleep(0)
        old, new = map(struct_to_document, (change.current.configuration, change.configuration))
        nodes = {}
        for node_id in node_ids:
            await asyncio.sleep(0)
            if node := find_node(self._state, subject := f"nodes/{node_id}"):
                nodes[node_id] = self._read_labels(node.placement.domain, subject)
        return {
            "old": old,
            "new": new,
            "paths": list(change.current.files.paths),
            # Adding the first secret or removing the last one changes the files' permissions.
            "rewrites_files": change.has_file_drift or has_secrets(old) != has_secrets(new),
            "nodes": nodes,
        }

    def _count(self, component: str, outcome: _Outcome, rows: Rows) -> None:
        if outcome is not _OUTDATED_REPORT:
            is_outdated = has_report_from_before_loss(self._state, self._columns, rows)
            self._count(component, _OUTDATED_REPORT, rows[is_outdated])
            rows = rows[~is_outdated]
        if healths := _RESTARTING_HEALTHS.get(outcome.action):
            # Equivalent nodes can differ in health, and the read model has only that of each node's worst component.
            is_unhealthy = np.isin(self._columns.column("health", rows), healths)
            self._count(component, _UNHEALTHY, rows[is_unhealthy])
            rows = rows[~is_unhealthy]
        if len(rows):
            restart = self._restarts.setdefault(
                (component, outcome), plan_pb2.PlannedRestart(component=component, **outcome._asdict())
            )
            restart.node_count += len(rows)
            examples = sorted([*restart.nodes, *self._get_ids(rows[:MAX_EXAMPLE_NODES])])
            restart.nodes[:] = examples[:MAX_EXAMPLE_NODES]

    def _read_labels(self, domain: str, subject: str) -> dict[str, str]:
        return dict(get_node_labels(domain, subject, NODE_SPEC.read(self._state, domain, subject)))

    def _get_ids(self, rows: Rows) -> list[str]:
        return [node_id.decode() for node_id in self._columns.ids.column(rows).tolist()]


def _is_installed(component: node_pb2.ComponentState) -> bool:
    return bool(component.version or component.config_hash)


def _run_comparison(archive: Path, requests: Sequence[dict[str, Any]], deadline_s: float) -> list[dict[str, _Outcome]]:
    """Returns each request's outcomes by node ID, as far as the subprocess got before it failed or timed out."""
    results: list[dict[str, _Outcome]] = [{} for _ in requests]
    if (timeout_s := deadline_s - time.monotonic()) > 0:
        arguments = ["souverix.templates.comparison", str(archive)]
        with suppress(OSError, ValueError):
            _, output = run_sandbox(arguments, json.dumps(requests, sort_keys=True).encode(), timeout_s)
            for index, node_id, result in map(json.loads, output.splitlines()):
                results[index][node_id] = _OUTCOMES[result]
    return results
