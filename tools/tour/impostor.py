"""Step: agents that claim to be another node are refused."""

from __future__ import annotations

import json
import re
from pathlib import Path

from souverix.client import AsyncClient
from souverix.trust.files import TrustFiles, read_roots, write_roots
from souverix.trust.identity import Kind
from souverix.v1 import audit_pb2, connectivity_pb2, node_pb2
from tools.lab.certificates import LocalCertificates
from tools.tour import dishonest_agent
from tools.tour.questions import node_at, refusals_at
from tools.tour.stage import FIELD_NODE, GLOBAL, LENT_NODE, REGION_A, ZONE_A2, Seen, Stage, expect

#: Log line of an agent that was refused.
DIAL_FAILED = re.compile(r" dial_failed .*\bdetail=(\".*\")")


async def refuse_impostors(stage: Stage) -> str:
    """Starts two real agents that claim to be the field node.

    One has another node's certificate, the other a certificate from an unknown root.
    """
    top = stage.client(GLOBAL)
    since = (await _live(top)).connectivity.link.since
    await _by_another_certificate(stage, top)
    await _by_another_root(stage, top)
    expect(
        (await _live(top)).connectivity.link.since == since,
        f"the true {FIELD_NODE} has lost its link to an impostor",
    )
    stage.display.happened(f"the true {FIELD_NODE} kept its link, and is LIVE")
    return "two refused, one audited; the true node kept its link"


async def _by_another_certificate(stage: Stage, top: AsyncClient) -> None:
    """The impostor is another member of the zone. It is refused when it names the wrong node."""
    shown = stage.federation.certificates.leaf(ZONE_A2, Kind.NODE, LENT_NODE)
    why = await _turned_away(stage, "impostor", shown)
    expect(f"node:{LENT_NODE}" in why, f"the impostor was turned away for another reason: {why}")
    stage.display.happened(f"with the certificate of {LENT_NODE}, refused: {why}")

    async def audited() -> Seen[audit_pb2.AuditRecord]:
        found = [r for r in await refusals_at(top, ZONE_A2) if r.reason == "WRONG_CERTIFICATE"]
        return Seen(f"{len(found)} refusals in the audit", found[0] if found else None)

    record, _ = await stage.until(f"the refusal in the audit at {GLOBAL}", audited)
    stage.display.table(
        ("AUDITED", "OF", "REASON", "EVIDENCE"),
        [(record.action, record.principal, record.reason, record.message)],
    )
    incident = (await node_at(top, FIELD_NODE)).return_incident
    expect(LENT_NODE not in incident.evidence, f"the impostor left an incident on {FIELD_NODE}")


async def _by_another_root(stage: Stage, top: AsyncClient) -> None:
    """The impostor has the right name, but a certificate of its own authority.

    The TLS handshake fails, so no call is made.
    """
    before = await _other_refusals(top)
    why = await _turned_away(stage, "stranger", _forged(stage))
    expect("node:" not in why, f"the stranger was heard: {why}")
    expect("VERIFY" not in why.upper(), f"the stranger did not believe the controller: {why}")
    stage.display.happened(f"with its own name by another root: no handshake. {why}")
    after = await _other_refusals(top)
    expect(after == before, "who cannot shake hands must not reach the audit")


async def _other_refusals(client: AsyncClient) -> int:
    """Counts the audited refusals, except those of the first impostor: more of these may be on their way up."""
    return sum(each.reason != "WRONG_CERTIFICATE" for each in await refusals_at(client, ZONE_A2))


async def _turned_away(stage: Stage, name: str, certificate: Path) -> str:
    """Runs an agent that claims to be the field node, until it is refused. Returns the reason that it was given."""
    federation = stage.federation
    agent = federation.start_agent(
        ZONE_A2, FIELD_NODE, name=name, tls=certificate, module=dishonest_agent.__name__
    )
    stage.remember_processes()

    async def told() -> Seen[str]:
        found = DIAL_FAILED.search(agent.log_path.read_text(errors="replace"))
        return Seen(f"the {name} dials", json.loads(found[1]) if found else None)

    why, _ = await stage.until(f"the {name} is refused", told)
    federation.processes.pop(f"agent/{name}").stop()
    return why


def _forged(stage: Stage) -> Path:
    """A certificate with the field node's name, from a root that the federation does not know.

    The impostor also trusts the true root, so that it accepts the controller's certificate.
    """
    directory = stage.federation.directory / "stranger"
    domains = [(GLOBAL, ""), (REGION_A, GLOBAL), (ZONE_A2, REGION_A)]
    forged = LocalCertificates(directory, domains).leaf(ZONE_A2, Kind.NODE, FIELD_NODE)
    own = TrustFiles.in_directory(forged)
    true = stage.federation.certificates.leaf(ZONE_A2, Kind.NODE, FIELD_NODE)
    both = [*read_roots(own.roots), *read_roots(TrustFiles.in_directory(true).roots)]
    write_roots(forged, both)
    return forged


async def _live(client: AsyncClient) -> node_pb2.Node:
    """Returns the field node, which must be LIVE."""
    node = await node_at(client, FIELD_NODE)
    mode = node.connectivity.link.mode
    expect(
        mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE,
        f"{FIELD_NODE} is {connectivity_pb2.ConnectivityMode.Name(mode)}, not LIVE",
    )
    return node
