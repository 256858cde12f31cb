"""Blocks node enrollment and new secrets in the subtree of a domain that awaits its controller.

Until the join, an ancestor's controller serves the domain. A node that enrolled there would have to be moved to the new
controller, and a secret would be encrypted with a key that the new controller does not have.
"""

from federation.errors import WrongState
from federation.rules.authority import AuthorityTable


def require_joined(tree: AuthorityTable, domain: str, action: str) -> None:
    """Raises `WrongState` if `domain` or an ancestor awaits its controller. `action` is a verb phrase for the error."""
    if awaiting_domain := tree.find_awaiting_domain(domain):
        raise WrongState(
            f"cannot {action}: domain {awaiting_domain} awaits its controller",
            domain=awaiting_domain,
            next_step=describe_join(tree, awaiting_domain),
        )


def describe_join(tree: AuthorityTable, domain: str) -> str:
    """Returns the next step toward the join of a domain that awaits its controller. Ancestors must join first."""
    while awaiting_ancestor := tree.find_awaiting_domain(tree.records[domain].parent):
        domain = awaiting_ancestor
    parent = tree.records[domain].parent
    return f"run `souverixctl create token {parent} --child {domain}`, and join the controller of {domain} first"
