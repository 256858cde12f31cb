"""A user who has only grpcurl follows a command and a conflict through the event log."""

import json
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until


@dataclass
class Grpcurl:
    """Calls a federation's controllers through reflection, as the operator."""

    binary: Path
    federation: LocalFederation

    def build_command(self, at: str, method: str, **request: object) -> list[str]:
        tls = self.federation.context(at).tls
        return [
            str(self.binary),
            f"-cacert={tls}/roots.pem",
            f"-cert={tls}/identity.pem",
            f"-key={tls}/identity.pem",
            f"-max-time={DEADLINE_S}",
            f"-d={json.dumps(request)}",
            self.federation.address(at),
            f"souverix.v1.{method}",
        ]

    def call(self, at: str, method: str, **request: object) -> Any:
        return json.loads(subprocess.check_output(self.build_command(at, method, **request)))


@pytest.fixture
def grpcurl(tmp_path: Path, grpcurl_binary: Path) -> Iterator[Grpcurl]:
    with LocalFederation(tmp_path, [TOP, DomainPlan("zone", "global", log="sqlite")]) as federation:
        federation.start_all()
        federation.start_agent("zone", "edge-1")
        yield Grpcurl(grpcurl_binary, federation)


def parse_stream(lines: Iterable[str]) -> Iterator[Any]:
    """Yields the indented JSON objects that grpcurl prints for a streaming call."""
    text = ""
    for line in lines:
        text += line
        if line.startswith("}"):
            yield json.loads(text)
            text = ""


def watch_ping(grpcurl: Grpcurl) -> list[Any]:
    """Pings the node from the root, and returns the command's events up to its success."""
    wait_until(lambda: "nodes" in grpcurl.call("global", "NodeService/ListNodes"), "the node")
    arguments = grpcurl.build_command("global", "ControllerService/WatchLogEvents", domain="zone")
    events = []
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as watch:
        responses = parse_stream(watch.stdout or ())
        next(response for response in responses if "bookmark" in response)
        command = grpcurl.call(
            "global", "CommandService/IssueCommand", targets={"nodes": ["edge-1"]}, action={"ping": {}}
        )["command"]
        for response in responses:
            if response.get("changed", {}).get("resource", "").startswith(command["name"]):
                events.append(response["changed"])
                if "DELIVERY_STATE_SUCCEEDED" in str(response):
                    break
        watch.terminate()
    return events


def write_concurrently(grpcurl: Grpcurl) -> None:
    """Creates the same policy at each controller while the other controller is stopped."""
    federation = grpcurl.federation
    for domain in ("global", "zone"):
        federation.processes[f"{domain}/r1"].stop()
    for domain in ("global", "zone"):
        controller = federation.start_controller(domain)
        federation.wait_for_leader(domain)
        policy = {"domain": "zone", "policy_id": "radio", "spec": {"version": domain}}
        grpcurl.call(domain, "PolicyService/CreatePolicy", **policy)
        if domain == "global":
            controller.stop()
    federation.start_controller("global")
    federation.wait_for_leader("global")


def test_grpcurl_follows_a_command_and_fetches_both_sides_of_a_conflict(grpcurl: Grpcurl) -> None:
    controllers = grpcurl.call("global", "ControllerService/ListControllers")["controllers"]
    (master_of_record,) = (
        controller["id"] for controller in controllers if "zone" in controller["masterOfRecordDomains"]
    )

    issued, *deliveries = watch_ping(grpcurl)
    assert issued["stream"]["controller"] == "global-control"
    assert issued["value"]["command"]["action"] == {"ping": {}}
    assert {event["stream"]["controller"] for event in deliveries} == {master_of_record}
    assert deliveries[-1]["value"]["delivery"]["state"] == "DELIVERY_STATE_SUCCEEDED"

    def find_conflict() -> Any:
        conflicts = grpcurl.call("global", "ConflictService/ListConflicts").get("conflicts", ())
        return next((conflict for conflict in conflicts if conflict["aspect"] == "policy"), None)

    write_concurrently(grpcurl)
    sides = [
        grpcurl.call("global", "ControllerService/GetLogEvent", name=value["event"])["event"]
        for value in wait_until(find_conflict, "the conflict")["values"]
    ]
    versions = {side["stream"]["controller"]: side["value"]["policy"]["version"] for side in sides}
    assert versions == {"global-control": "global", master_of_record: "zone"}
