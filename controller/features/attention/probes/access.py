"""Unintended user access: writes by revoked users, and OIDC tokens that work at several controllers."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import RevokedUserWrites
from controller.fleet.oidc_audiences import find_shared_audiences
from controller.fleet.state_view import summarize_names
from souverix.v1 import attention_pb2

REVOKED_USER_WRITES = AttentionKind(
    attention_pb2.ATTENTION_KIND_REVOKED_USER_WRITES,
    weight=25,
    title="{id} made changes in {domain} while a revocation was lost",
    group_title="{count} users made changes in {domain} while a revocation was lost",
    group_next_step="get attention --kind revoked-user-writes --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe(leader_only=True)
def probe_revoked_writes(context: ProbeContext) -> Iterator[Condition]:
    """Yields the users who wrote between a restore and the recovery of their revocation."""
    for writes in context.signals.read(RevokedUserWrites):
        yield Condition(
            REVOKED_USER_WRITES,
            writes.domain,
            writes.resource.removeprefix(f"domains/{writes.domain}/"),
            Severity.HIGH,
            context.now_ms,
            f"{writes.message}. These writes have not been undone",
            writes.next_step,
        )


OIDC_AUDIENCE_SHARED = AttentionKind(
    attention_pb2.ATTENTION_KIND_OIDC_AUDIENCE_SHARED,
    weight=15,
    title="{id} shares its OIDC audience with other controllers",
    group_title="{count} OIDC audiences are shared by controllers in {domain}",
    group_next_step="get attention --kind oidc-audience-shared --domain {domain}",
    has_start_time=False,
    from_log=False,
)

#: Maximum number of domains listed in an item.
MAX_LISTED_DOMAINS = 10


@probe(cadence=Cadence.SLOW)
def probe_oidc_audiences(context: ProbeContext) -> Iterator[Condition]:
    """Yields each shared audience. The item is in this controller's domain, because it can name sibling domains."""
    state = context.replica.state
    for domains in find_shared_audiences(state, context.domain):
        yield Condition(
            OIDC_AUDIENCE_SHARED,
            context.domain,
            f"controllers/{state.authority.records[domains[0]].controller}",
            Severity.HIGH,
            context.now_ms,
            f"the controllers of {summarize_names(domains, MAX_LISTED_DOMAINS)} accept the same OIDC "
            "tokens, so an attacker who controls one can act as its users at the others; give each "
            "controller its own access.oidc.audience",
            "souverixctl get controllers",
        )
