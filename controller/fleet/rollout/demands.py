"""What domains demand of a rollout before it changes their nodes: an approval, no freeze, the tested content.

Each domain checks this for its own nodes, by the facts that it has. So the order in which facts arrive does not matter.
"""

from __future__ import annotations

from typing import NamedTuple

from controller.fleet.facts import Facts, authority_in, resource_name
from controller.fleet.rollout.contents import why_changed, why_missing
from controller.fleet.rollout.orders import declared, strictest_order
from controller.fleet.supply.admitted_content import names_software
from controller.fleet.twin.change_rules import Level, freezes_above, levels_above
from controller.fleet.twin.domain_rules import approval_domain_of, demanding_approval, path_to
from controller.fleet.twin.software import releases_in
from federation.events.aspects import ROLLOUT, ROLLOUT_ORDER, ROLLOUT_RUN
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, rollout_pb2


class Declaration(NamedTuple):
    """A rollout as people have declared it."""

    #: The domain that declares it.
    owner: str
    #: The rollout in that domain, as "rollouts/{id}".
    subject: str
    spec: rollout_pb2.RolloutSpec
    order: facts_pb2.RolloutOrder

    @property
    def revision(self) -> facts_pb2.RolloutRevision:
        """The revision of its spec, with authors and approval."""
        return self.order.revision

    @property
    def is_aborted(self) -> bool:
        """Whether the rollout is aborted. No order can follow an abort."""
        return self.order.action == rollout_pb2.ROLLOUT_ACTION_ABORT

    @property
    def name(self) -> str:
        """The resource name."""
        return resource_name(self.owner, self.subject)

    @property
    def target(self) -> str:
        """The id of its target, from `declared`."""
        return declared(self.spec, self.order)

    @property
    def rank(self) -> int:
        """The rank of its target."""
        return self.order.target_time.ToMilliseconds()


def declaration_of(facts: Facts, owner: str, subject: str) -> Declaration:
    """Returns a rollout; one with an empty spec if it is not known here."""
    spec = ROLLOUT.read(facts, owner, subject) or rollout_pb2.RolloutSpec()
    order = strictest_order(facts, Key(owner, subject, ROLLOUT_ORDER))
    return Declaration(owner, subject, spec, order)


def changes_software(spec: rollout_pb2.RolloutSpec) -> bool:
    """Tells whether a rollout can bring nodes under another version. A policy, an undo and a command can, too."""
    declares = bool(releases_in(spec.target) or spec.target.policy or spec.undoes)
    return declares or names_software(spec.action)


def missing_approval(facts: Facts, rollout: Declaration, domain: str) -> str:
    """Returns why a rollout must be approved before it goes on in a domain, for people; empty if it need not."""
    if rollout.revision.is_approved:
        return ""
    if changes_software(rollout.spec) and (demanding := approval_domain_of(facts, domain)):
        return f"another person must approve it, as domains/{demanding} demands"
    if rollout.spec.needs_approval:
        return "another person must approve it"
    return ""


def demands_along(facts: Facts, owner: str, spec: rollout_pb2.RolloutSpec) -> list[str]:
    """Returns the domains that demand an approval of a rollout: above its own domain, that one, and below."""
    if not changes_software(spec):
        return []
    reached = [*path_to(facts, owner)[:-1], *authority_in(facts).subtree_of(owner)]
    return demanding_approval(facts, reached)


def levels_for(facts: Facts, rollout: Declaration, domain: str) -> list[Level]:
    """Returns what the domains on a path demand of the updates by a rollout.

    A rollout waits as a whole for an approval that its own domain needs. If only a domain below demands one, the nodes
    there are held back, and the others go on.
    """
    if rollout.spec.override_constraints:
        levels = freezes_above(facts, domain, rollout.revision.override_domain)
    else:
        levels = levels_above(facts, domain)
    missing = missing_approval(facts, rollout, domain)
    if missing and not missing_approval(facts, rollout, rollout.owner):
        levels.append(Level(f"domains/{domain}", node_pb2.Constraints(), obstacle=missing))
    lacking = why_missing(facts, domain, rollout.spec, rollout.order.contents)
    if obstacle := why_outdated(facts, rollout, domain) or lacking:
        levels.append(Level(rollout.name, node_pb2.Constraints(), obstacle=obstacle))
    return levels


def why_outdated(facts: Facts, rollout: Declaration, domain: str) -> str:
    """Returns why further nodes would get something else than the first ones did, for people; empty if they would not.

    Once all waves have ended, an edit of the policy is a later declaration like any other.
    """
    run = ROLLOUT_RUN.read(facts, rollout.owner, rollout.subject)
    if run is not None and run.target == rollout.target and run.reached_tail:
        return ""
    return why_changed(facts, domain, rollout.spec, rollout.order.contents, rollout.owner)


def emergency_of(facts: Facts, name: str, domain: str) -> list[Level] | None:
    """Returns what an update by a rollout must still obey, if the rollout is an emergency; otherwise None."""
    _, owner, subject = name.split("/", 2)
    spec = ROLLOUT.read(facts, owner, subject)
    if spec is None or not spec.override_constraints:
        return None
    rollout = declaration_of(facts, owner, subject)
    if missing_approval(facts, rollout, domain):
        return None
    return freezes_above(facts, domain, rollout.revision.override_domain)
