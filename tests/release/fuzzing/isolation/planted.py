"""Planted bugs that the hostile zone must find. Each disables a safeguard, and names the steps that expose it."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import patch

from controller.auth.authorizer import Authorizer
from controller.auth.roles import Role
from controller.features.nodes.reads import NodeSelector
from controller.fleet.revisions.history import PolicyHistory
from controller.rpc.admission import approval_checks, freeze_checks, policy_checks
from controller.rpc.admission.table import RULES, AdmissionRule
from controller.rpc.blobs import BlobDownloads
from tests.release.fuzzing.isolation.guesses import FOREIGN_DIGESTS
from tests.simulation.planted import plant_bug


class Fault(NamedTuple):
    """A planted bug. `steps` are state machine rules with their arguments, and `found` matches the failure."""

    plant: Callable[[], AbstractContextManager[Any]]
    found: str
    steps: list[tuple[str, dict[str, Any]]]
    demand: str = "nothing"


def _without(*modules: Any) -> Callable[[], AbstractContextManager[Any]]:
    """Removes the given modules' checks from all rules."""
    names = {module.__name__ for module in modules}
    rules = {
        aspect: rule._replace(checks=tuple(c for c in rule.checks if c.__module__ not in names))
        for aspect, rule in RULES.items()
    }
    return lambda: patch.dict(RULES, rules)


def _history_ignores_domains() -> AbstractContextManager[Any]:
    def select_everywhere(replica: Any, request: Any, caller: Any) -> NodeSelector:
        with patch.object(Authorizer, "find_listed_subtrees", return_value=None):
            return NodeSelector(replica, type(request)(), caller)

    return patch("controller.features.nodes.events.NodeSelector", select_everywhere)


def _digests_give_rights() -> AbstractContextManager[Any]:
    async def find(*_: Any) -> tuple[str, None, bool]:
        return "", None, True

    return patch.object(BlobDownloads, "_find", find)


def _refusals_name_domains() -> AbstractContextManager[Any]:
    denial = Authorizer.find_denial

    def naming(authorizer: Any, action: str, role: Role, principal: Any, domains: Any, stated: Any) -> Any:
        return denial(authorizer, action, role, principal, domains, domains)

    return patch.object(Authorizer, "find_denial", naming)


_OPERATOR = {"who": "operator", "at": "region"}

FAULTS = {
    "history-ignores-domains": Fault(
        _history_ignores_domains, "ListEvents", [("read_a_node", {**_OPERATOR, "node": "b1", "seed": 0})]
    ),
    "digests-give-rights": Fault(
        _digests_give_rights,
        "DownloadBlob",
        [("ask_for_foreign_content", {**_OPERATOR, "digest": FOREIGN_DIGESTS[0], "declares": False})],
    ),
    "refusals-name-domains": Fault(
        _refusals_name_domains, "GetNode", [("read_a_node", {**_OPERATOR, "node": "b2", "seed": 0})]
    ),
    "operators-restore-bindings": Fault(
        lambda: patch.dict(RULES, role_binding=AdmissionRule(Role.OPERATOR, (), collection="bindings")),
        "rights have grown",
        [("restore_what_lost", _OPERATOR)],
    ),
    "authors-approve": Fault(
        lambda: patch.object(PolicyHistory, "authors", set()),
        "rollout needs no approval",
        [("approve_alone", {"at": "zone-a", "rollout": "one", "clears": False})],
    ),
    "batches-skip-approvals": Fault(
        _without(approval_checks),
        "version was not approved",
        [("install_by_batch", {**_OPERATOR, "node": "a1"})],
        "approval",
    ),
    "zones-override-freezes": Fault(
        _without(freeze_checks),
        "freeze was overridden",
        [("restart_by_command", {**_OPERATOR, "overrides": True})],
        "a freeze",
    ),
    "tags-leave-policies": Fault(
        _without(policy_checks),
        "left the enforced policy|UpdateNode|GetNode",
        [("change_tags", {**_OPERATOR, "node": "pinned", "tags": set()})],
    ),
    "clash-ends-link": Fault(
        lambda: plant_bug("clash-ends-link"),
        # The link drops repeatedly, so the wait for its session may be the first to fail.
        "a write over each link|the session of zone A",
        [("reuse_the_id_of_a_domain", {"domain": "staging", "parent": "zone-a"})],
    ),
    "epochs-across-chains": Fault(
        lambda: plant_bug("epochs-across-chains"),
        "zone B has changed|GetNode",
        [("reuse_the_id_of_a_node", {"who": "operator", "node": "b1", "moves": True, "deletes": False})],
    ),
}
