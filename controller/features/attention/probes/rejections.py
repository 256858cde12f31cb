"""Detects agents and bundles that this controller will keep rejecting until an operator acts."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import IncompleteBundle, StrayAgent
from souverix.v1 import attention_pb2

STRAY_AGENT = AttentionKind(
    attention_pb2.ATTENTION_KIND_STRAY_AGENT,
    weight=15,
    title="The agent of {id} calls a controller that does not serve it",
    group_title="{count} agents call a controller in {domain} that does not serve them",
    group_next_step="get attention --kind stray-agent --domain {domain}",
    has_start_time=False,
    from_log=False,
    needs_calls=True,
)
BUNDLE_INCOMPLETE = AttentionKind(
    attention_pb2.ATTENTION_KIND_BUNDLE_INCOMPLETE,
    weight=20,
    title="The last bundle from {id} was incomplete",
    group_title="{count} peers of {domain} have sent an incomplete bundle",
    group_next_step="get attention --kind bundle-incomplete --domain {domain}",
    from_log=False,
)


@probe(leader_only=True)
def probe_stray_agents(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each agent that keeps calling although this controller does not serve its node."""
    for node, domain in context.signals.read(StrayAgent):
        if domain:
            message = (
                f"the node belongs to {domain}; create a token at that domain's controller, and run "
                "`souverix-node join TOKEN --replace` on the node. If a restore or a revocation has undone "
                "its move, you can repeat the move instead"
            )
            next_step = f"souverixctl create token {domain} --node {node}"
        else:
            message = (
                "this controller does not know the node, so a restore or a revocation may have removed "
                "its move or enrollment. Look the node up at the root. If it is in another domain, repeat "
                "the move, or join the agent to that domain. Otherwise, enroll it again"
            )
            next_step = f"souverixctl get node {node}"
        yield Condition(
            STRAY_AGENT, context.domain, f"agents/{node}", Severity.MEDIUM, context.now_ms, message, next_step
        )


@probe(leader_only=True, cadence=Cadence.PER_PEER)
def probe_incomplete_bundles(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each peer whose last bundle lacked earlier data, unless it has synced since."""
    rejected_ms = {bundle.peer: bundle.time_ms for bundle in context.signals.read(IncompleteBundle)}
    for peer in context.peers() if rejected_ms else ():
        if rejected_ms.get(peer.controller, 0) > (peer.last_in_sync_ms or 0):
            yield Condition(
                BUNDLE_INCOMPLETE,
                context.domain,
                f"controllers/{peer.controller}",
                Severity.HIGH,
                rejected_ms[peer.controller],
                "the bundle does not continue from this controller's data; import the preceding volumes "
                f"or bundles, or export a full bundle at {peer.controller}. If the import reported a fork, "
                "first import a full bundle from this controller there",
                f"souverixctl bundle export --to {context.controller} --full --out DIR",
            )
