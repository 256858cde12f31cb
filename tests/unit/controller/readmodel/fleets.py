"""Random fleets: the records of nodes in a small tree of domains, and their views, composed one by one."""

from datetime import UTC, datetime
from random import Random
from typing import Any

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.desired.effective import effective_state
from controller.fleet.state_view import timestamp
from controller.fleet.sync_debt import pending_updates
from controller.fleet.trust_score import fill_trust
from controller.fleet.twin.component_views import fill_target_versions, target_versions
from controller.fleet.twin.connectivity import get_reported_until_ms
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import fill_drift_gauge_time
from controller.fleet.twin.node import compose_node, find_node
from federation.events.aspects import (
    ACTUAL_STATE,
    ARTIFACT,
    DESIRED_STATE,
    DRIFT_WAIVER,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    NODE_SPEC,
    PLACEMENT,
)
from federation.events.identifiers import Aspect
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, connectivity_pb2, drift_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tools.lab.policies import write_policy

DOMAINS = (ROOT, "region-a", "edge-a1", "edge-a2")
VERSIONS = ("", "1.4.6", "1.4.7", "v1.5.0", "1.5.0-rc.1", "souverix-rempart-1.4.7", "main")
DIGESTS = (f"sha256:{'a' * 64}", f"sha256:{'b' * 64}")
TAGS = ("lab", "gateway", "west")
REGIONS = ("", "north", "south east")


def controller_with_domains() -> MemoryController:
    """A controller that serves all of `DOMAINS`."""
    root = root_controller()
    root.declare("region-a", ROOT)
    root.declare("edge-a1", "region-a")
    root.declare("edge-a2", "region-a")
    return root


class RandomFleet:
    """Records drawn from a seed, one commit at a time."""

    def __init__(self, seed: int, nodes: int, domains: tuple[str, ...] = DOMAINS) -> None:
        self.rng = Random(seed)
        self.controller = controller_with_domains()
        self.nodes = nodes
        self._domains = domains
        self.homes: dict[str, str] = {}
        self.epochs: dict[str, int] = {}
        #: Moves that the old domain has not received yet. They are delivered before the next move.
        self._late_placements: dict[str, records_pb2.Placement] = {}

    @property
    def state(self) -> FederationState:
        return self.controller.state

    def step(self) -> None:
        """Writes one random commit."""
        self.controller.now_ms += self.rng.randrange(1, 100_000)
        kinds = ["spec", "desired", "report", "report", "link", "link", "lifecycle", "policy"]
        kinds += ["waiver", "delete", "move"] if self.rng.random() < 0.3 else []
        kind = self.rng.choice(kinds)
        if kind == "policy":
            (self.change_policy if self.controller.now_ms % 3 else self._change_artifact)()
            return
        subject = f"nodes/n{self.rng.randrange(self.nodes):03}"
        if subject not in self.homes:
            self._create(subject)
        elif kind == "move":
            self._move(subject)
        elif kind == "delete":
            self._write(subject, EXISTENCE, records_pb2.Existence(exists=False))
        else:
            aspect, body = getattr(self, f"_{kind}")()
            self._write(subject, aspect, body)

    def add_hardware(self) -> None:
        """Registers hardware for every second node, and has it report some."""
        for subject, domain in list(self.homes.items())[::2]:
            spec = NODE_SPEC.read(self.state, domain, subject) or node_pb2.NodeSpec()
            inventory = INVENTORY.message(firmware_version=self.rng.choice(VERSIONS))
            texts = self.rng.choices(REGIONS, k=3)
            spec.hardware.model, spec.hardware.manufacturing_origin, inventory.hardware.model = texts
            self._write(subject, NODE_SPEC, spec)
            self._write(subject, INVENTORY, inventory)

    def _write(self, subject: str, aspect: Aspect, body: Any, **claims: Any) -> None:
        domain = self.homes[subject]
        claims.setdefault("unconfirmed", self.rng.random() < 0.1)
        self.controller.submit(lambda p: p.write(domain, subject, aspect, body, principal="user:a", **claims))

    def _create(self, subject: str) -> None:
        domain = self.homes[subject] = self.rng.choice(self._domains)
        time = timestamp(self.controller.now_ms)
        self._write(subject, EXISTENCE, records_pb2.Existence(exists=True, time=time))
        placement = records_pb2.Placement(domain=domain, epoch=1, initial_tags={"values": TAGS[:1]})
        self._write(subject, PLACEMENT, placement)
        self._write(subject, *self._spec())

    def _move(self, subject: str) -> None:
        epoch = self.epochs[subject] = self.epochs.get(subject, 1) + 1
        time = timestamp(self.controller.now_ms)
        old = self.homes[subject]
        placement = records_pb2.Placement(domain=self.rng.choice(DOMAINS), epoch=epoch, moved_from_domain=old)
        late = self._late_placements.pop(subject, None)
        if late is not None and late.moved_from_domain != old:
            key = (late.moved_from_domain, subject, PLACEMENT)
            self.controller.submit(lambda p: p.write(*key, late, principal="user:a"))
        if self.rng.random() < 0.5:
            self._write(subject, PLACEMENT, placement)
        else:
            self._late_placements[subject] = placement
        self.homes[subject] = placement.domain
        self._write(subject, PLACEMENT, placement)
        self._write(subject, EXISTENCE, records_pb2.Existence(exists=True, time=time))

    def _spec(self) -> tuple[Aspect, Any]:
        rng = self.rng
        tags = [tag for tag in TAGS if rng.random() < 0.4]
        labels = {"site": rng.choice(["s1", "s2"])} if rng.random() < 0.5 else {}
        kind: Any = rng.randrange(6)
        return NODE_SPEC, node_pb2.NodeSpec(
            kind=kind,
            region=rng.choice(REGIONS),
            tags=tags,
            labels=labels,
            component_type=("", "app", "agent")[kind % 3],
        )

    def _desired(self) -> tuple[Aspect, Any]:
        body = node_pb2.DesiredState(components=app(self.rng.choice(VERSIONS), self.rng.choice([None, None, {"a": 1}])))
        if self.rng.random() < 0.3:
            body.components["agent"].target_version = self.rng.choice(VERSIONS[1:])
        return DESIRED_STATE, body

    def _report(self) -> tuple[Aspect, Any]:
        health: Any = self.rng.randrange(5)
        body = node_pb2.ActualState(
            components=running_app(self.rng.choice(VERSIONS)), policy_version=self.rng.choice(["", "v1", "v2"])
        )
        body.runtime.health = health
        if self.rng.random() < 0.5:
            body.components[0].configuration.update({"a": self.rng.randrange(3), "b": {"c": "x"}})
            body.components[0].config_hash = compute_configuration_hash(body.components[0].configuration)
        if self.rng.random() < 0.7:
            end_ms = self.controller.now_ms + self.rng.randrange(2_000_000)
            end = datetime.fromtimestamp(end_ms / 1000, UTC).isoformat()
            values = {"certificate_end": end, "peers": str(self.rng.randrange(4))}
            body.components.add(name="gateway", values=values)
        if self.rng.random() < 0.7:
            body.components.add(name="agent", version=self.rng.choice(VERSIONS))
            content = self.controller.now_ms % 5
            body.components[-1].digest = ("", *DIGESTS, *DIGESTS)[content]
            body.components[-1].damage = "a file is missing" if self.controller.now_ms % 7 == 0 else ""
        body.components.sort(key=lambda named: named.name)
        return ACTUAL_STATE, body

    def _link(self) -> tuple[Aspect, Any]:
        mode: Any = self.rng.randrange(1, 8)
        since = timestamp(self.controller.now_ms)
        link = connectivity_pb2.LinkState(mode=mode, since=since)
        if self.controller.now_ms % 3:
            link.last_seen_time.CopyFrom(timestamp(self.controller.now_ms // 100_000 * 100_000))
            link.backlog_messages = self.controller.now_ms % 2
        link.relay = ("", "n000", "n001")[self.controller.now_ms % 3]
        return LINK_STATE, link

    def _lifecycle(self) -> tuple[Aspect, Any]:
        phase: Any = self.rng.randrange(9)
        state = self.rng.choice(["", "LIVE_OK", "UPDATING_APPLYING"])
        return LIFECYCLE, lifecycle_pb2.LifecycleState(phase=phase, state=state)

    def _waiver(self) -> tuple[Aspect, Any]:
        waiver = drift_pb2.DriftWaiver(field="components.app.target_version", any_value=True, reason="known")
        end_ms = self.controller.now_ms + self.rng.randrange(1, 2_000_000)
        waiver.expire_time.CopyFrom(timestamp(end_ms))
        return DRIFT_WAIVER, records_pb2.DriftWaivers(waivers=[waiver])

    def _change_artifact(self) -> None:
        """Declares or deletes the artifacts of all versions of the agent in a domain."""
        domain, digest = self.rng.choice(DOMAINS), self.rng.choice(DIGESTS)
        there = records_pb2.Existence(exists=self.rng.random() < 0.8)

        def decide(proposal: Any) -> None:
            for number, version in enumerate(VERSIONS[1:]):
                spec = artifact_pb2.ArtifactSpec(component="agent", version=version, digest=digest)
                proposal.write(domain, f"artifacts/a{number}", EXISTENCE, there, principal="user:a")
                proposal.write(domain, f"artifacts/a{number}", ARTIFACT, spec, principal="user:a")

        self.controller.submit(decide)

    def change_policy(self) -> None:
        rng = self.rng
        spec = policy_pb2.PolicySpec(
            version=rng.choice(["v1", "v2"]),
            components=app(rng.choice(VERSIONS)),
            enforced=rng.random() < 0.3,
            tags=[rng.choice(TAGS)] if rng.random() < 0.3 else [],
        )
        if rng.random() < 0.5:
            spec.components["app"].configuration.update({"a": rng.randrange(3)})
        if rng.random() < 0.3:
            spec.value_limits.add(value="gateway.certificate_end").min_time_left.seconds = 600
            spec.value_limits.add(value="gateway.peers", min=2)
        if rng.random() < 0.5:
            spec.components["agent"].target_version = rng.choice(VERSIONS[1:])
        if self.controller.now_ms % 3 == 0:
            spec.strategy.SetInParent()
        domain, policy = rng.choice(DOMAINS), rng.choice(["base", "extra"])

        def decide(proposal: Any) -> None:
            write_policy(proposal, domain, policy, spec if rng.random() < 0.9 else None, principal="user:a")

        self.controller.submit(decide)


class PartitionedFreshness(Freshness):
    """Freshness at a controller that cannot reach the controllers of some domains."""

    def __init__(self, state: FederationState, now_ms: int, unknown: dict[str, int]) -> None:
        super().__init__(state, ROOT, now_ms)
        self._since = unknown

    def unreachable_since_ms(self, domain: str) -> int | None:
        return self._since.get(domain)


def twins(state: FederationState, now_ms: int, unknown: dict[str, int]) -> dict[str, node_pb2.Node]:
    """Returns all existing nodes as `GetNode` shows them. `unknown` names domains whose controllers cannot be
    reached.
    """
    freshness = PartitionedFreshness(state, now_ms, unknown)
    analyzer = DriftAnalyzer(state, now_ms)
    node_views = {}
    for subject in sorted(state.domains_of_subject):
        at = find_node(state, subject) if subject.startswith("nodes/") else None
        if at is not None:
            node = compose_node(state, at, freshness)
            drift = analyzer.compute_drift(at)
            until_ms = get_reported_until_ms(node, drift.report_ms or 0, freshness)
            node.drift.CopyFrom(drift.to_message(details=True, until_ms=until_ms))
            fill_drift_gauge_time(node, freshness, has_limits=drift.has_limits)
            effective = effective_state(state, at.placement.domain, subject)
            node.effective_desired_state.desired_state.CopyFrom(effective.desired)
            versions = target_versions(effective.desired, node.spec.component_type, node.actual_state)
            fill_target_versions(node, versions)
            fill_trust(node, state, freshness)
            pending_updates(drift).fill(node)
            node_views[node.id] = node
    return node_views
