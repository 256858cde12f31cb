"""A set of policies that finds those of one node without visiting the others."""

from collections import defaultdict
from collections.abc import Iterable

from controller.fleet.desired.effective import NodeDeclaration, PolicyAtRevision


class PolicySet:
    """Policies by name. None stands for a policy that is assumed to be deleted."""

    def __init__(self, policies: Iterable[PolicyAtRevision] = ()) -> None:
        self.by_name: dict[str, PolicyAtRevision | None] = {}
        #: The tags and the domains of all policies that have been added.
        self.tags, self.domains = set[str](), set[str]()
        #: The policies' names by their first tag, or by "" if they have no tags.
        self._names_by_tag: defaultdict[str, set[str]] = defaultdict(set)
        for policy in policies:
            self.put(policy.name, policy)

    def put(self, name: str, policy: PolicyAtRevision | None) -> None:
        """Adds or replaces a policy."""
        self.by_name[name] = policy
        self.domains.add(name.split("/")[1])
        if policy is not None:
            self.tags.update(policy.spec.tags)
            self._names_by_tag[next(iter(policy.spec.tags), "")].add(name)

    def select(self, node: NodeDeclaration) -> list[PolicyAtRevision]:
        """Returns the policies whose tags match a node, whatever their domains, in no particular order."""
        names = {name for tag in ("", *node.tags) for name in self._names_by_tag.get(tag, ())}
        return node.select([policy for name in names if (policy := self.by_name[name]) is not None])
