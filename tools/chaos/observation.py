"""Reads the state of replicas through the API, and the evidence of renewals and executions from disk."""

import threading
from collections.abc import Container
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from souverix.client import Client
from souverix.trust.ca import issue_time
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import TrustFiles
from souverix.v1 import attention_pb2, command_pb2, conflict_pb2, controller_pb2, policy_pb2, stream_pb2
from tools.chaos.cluster import Cluster, replicas_of
from tools.chaos.history import Certified, Executed, History, Snapshot
from tools.chaos.schedule import ROOT, SITE, ZONE
from tools.lab.clients import lane_of

#: Audit streams are not sent downstream, and telemetry streams never stop growing.
SHARED_LANES = (stream_pb2.LANE_CONTROL, stream_pb2.LANE_STATE)


def snapshot(cluster: Cluster, replica: str) -> Snapshot:
    """Reads the state of a replica. Raises `ApiError` if it does not answer."""
    with cluster.client(replica) as client:
        streams = client.call(controller_pb2.ListStreamsRequest()).streams
        policies = client.fetch_all(policy_pb2.ListPoliciesRequest()).policies
        commands = client.fetch_all(command_pb2.ListCommandsRequest()).commands
        attention = client.fetch_all(attention_pb2.ListAttentionItemsRequest())
        conflicts = client.fetch_all(conflict_pb2.ListConflictsRequest()).conflicts
        controllers = client.fetch_all(controller_pb2.ListControllersRequest()).controllers
    site_policies = tuple(sorted(policy.id for policy in policies if policy.domain == SITE))
    alerts = [
        (attention_pb2.AttentionKind.Name(item.kind).removeprefix("ATTENTION_KIND_"), f"{item.resource}: {item.cause}")
        for item in attention.items
    ]
    if not attention.complete:
        alerts.append(("UNKNOWN", "the attention queue is incomplete"))
    return Snapshot(
        replica,
        policies={policy.id: f"{policy.spec.version} {policy.etag}" for policy in policies if policy.domain != SITE},
        commands={command.action.run_script.parameters["key"]: _delivery_state(command) for command in commands},
        streams={
            _stream_name(stream): f"{stream.applied} {stream.chain_hash}"
            for stream in streams
            if stream.stream.lane in SHARED_LANES and stream.stream.domain != SITE
        },
        alerts=tuple(alerts),
        conflicts={
            conflict.resource.rpartition("/")[2]: tuple(
                sorted(write.value.fields["version"].string_value for write in conflict.values)
            )
            for conflict in conflicts
            if not conflict.merged
        },
        site_policies=None if replica in replicas_of(ZONE) else site_policies,
        verified_ms={
            controller.domain: controller.verification.verify_time.ToMilliseconds()
            for controller in controllers
            if controller.verification.HasField("verify_time")
        },
        mismatched_peers=tuple(controller.domain for controller in controllers if controller.verification.mismatch),
    )


def list_policies(cluster: Cluster, controller_domain: str, domains: Container[str]) -> tuple[str, ...]:
    """Returns the sorted keys of the policies in `domains` that any replica of a controller has. Raises `ApiError`."""
    keys: set[str] = set()
    # The site's own administrator cannot list the policies of its ancestors, and the root's administrator rejects
    # the site's certificate after the revocation.
    context = cluster.federation.context(controller_domain, of=ROOT if ROOT in domains else SITE)
    for address in context.addresses():
        with Client(replace(context, server=address, retry_for_s=0)) as client:
            policies = client.fetch_all(policy_pb2.ListPoliciesRequest()).policies
        keys.update(policy.id for policy in policies if policy.domain in domains)
    return tuple(sorted(keys))


def _stream_name(status: controller_pb2.StreamStatus) -> str:
    stream = status.stream
    return f"stream {stream.domain}/{stream.controller}/{stream.incarnation}/{lane_of(status)}"


def _delivery_state(command: command_pb2.Command) -> str:
    """Each command has one target, so exactly one of its counts is set."""
    return ",".join(field.name for field, _ in command.deliveries.ListFields())


def watch_disks(cluster: Cluster, history: History, stop: threading.Event) -> None:
    """Records new certificates and script executions, for the last time after `stop` has been set."""
    issued: dict[str, datetime] = {}
    recorded_count, is_last = 0, False
    while not is_last:
        is_last = stop.wait(2)
        executions = cluster.executions()
        history.record(*map(Executed, executions[recorded_count:]))
        recorded_count = len(executions)
        for holder, directory in cluster.certificate_directories().items():
            with suppress(FilesUnusable):  # The host is being restored.
                current = issue_time(TrustFiles.in_directory(directory).read().leaf)
                if holder not in issued or current > issued[holder]:
                    issued[holder] = current
                    history.record(Certified(holder))
