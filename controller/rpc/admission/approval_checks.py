"""Admission checks that prevent writes from bypassing an approval requirement. They raise `WrongState`.

Policy revisions and jobs wait for approval (`controller/fleet/revisions/`). Other writes cannot wait, so they are
rejected if they would change a node's software. A requirement covers only the writes in its own subtree. To hold
back a change from an ancestor domain, a site declares a freeze.
"""

from controller.auth.roles import Role
from controller.fleet.desired.software import added_releases, get_declared_releases
from controller.fleet.domain_rules import find_approval_domain, find_domains_requiring_approval, path_to
from controller.fleet.revisions.history import histories_on_path
from controller.fleet.state_view import exists
from controller.fleet.supply.release_index import matches_version
from controller.rpc.admission.change import RecordChange
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, node_pb2


def check_node(change: RecordChange) -> None:
    """Raises `WrongState` if a node edit would change its software in a domain that requires approval.

    A new node may receive the versions that its policies specify.
    """
    domain, subject, aspect = change.key
    is_edit = exists(change.before, domain, subject)
    if change.new is None or not (is_edit or aspect == DESIRED_STATE):
        return
    if not (approval_domain := _get_approval_domain(change, domain)):
        return
    if aspect == DESIRED_STATE:
        # This includes versions that an enforced policy currently overrides.
        current = change.key.read(change.before) or node_pb2.DesiredState()
        if added := get_declared_releases(change.new) - get_declared_releases(current):
            raise _build_approval_required_error(approval_domain, f"{subject} would receive {min(added)}")
    if is_edit:
        _require_software_unchanged(change, domain, approval_domain)


def check_move(change: RecordChange[records_pb2.Placement]) -> None:
    """Rejects a node move that would bypass an approval requirement.

    Raises `AccessDenied` if the node leaves a domain that requires approval and the caller is not a domain-admin there.
    """
    source, target = change.key.domain, change.new_value.domain
    if source == target:
        return
    target_path = path_to(change.after, target)
    departed_domains = [domain for domain in path_to(change.after, source) if domain not in target_path]
    for ancestor in find_domains_requiring_approval(change.after, departed_domains):
        change.require_role(Role.DOMAIN_ADMIN, ancestor, "moving a node out of a domain that requires approval")
    if approval_domain := _get_approval_domain(change, target):
        _require_software_unchanged(change, target, approval_domain)


def check_artifact(change: RecordChange[artifact_pb2.ArtifactSpec]) -> None:
    """Raises `WrongState` if an artifact would change the content of a version that is subject to approval."""
    artifact = change.new
    if artifact is None or (change.old is not None and _content_identity(change.old) == _content_identity(artifact)):
        return
    for history in histories_on_path(change.before, change.key.domain):
        for revision in filter(None, (history.current, history.stable)):
            is_protected = revision.is_under_review or _get_approval_domain(change, change.key.domain)
            if is_protected and any(
                matches_version(artifact, component.target_version, name)
                and revision.record.release_digests.get(name) != artifact.digest
                for name, component in revision.spec.components.items()
            ):
                raise WrongState(
                    f"revision {revision.id} of {history.name} uses version {artifact.version} of "
                    f"{artifact.component}, but this artifact's content has not been approved; register "
                    "the artifact under a different version",
                    subject=history.name,
                )


def _get_approval_domain(change: RecordChange, domain: str) -> str:
    return change.memoize(("approval", domain), lambda: find_approval_domain(change.after, domain))


def _build_approval_required_error(approval_domain: str, problem: str) -> WrongState:
    return WrongState(
        f"domain {approval_domain} requires approval for software changes, and {problem}; declare the version in a "
        "policy, and have another user approve it",
        domain=approval_domain,
    )


def _require_software_unchanged(change: RecordChange, target_domain: str, approval_domain: str) -> None:
    """Rejects a change that would install new software on a node.

    `target_domain` is the node's domain after the change.
    """
    source_domain, subject, _ = change.key
    if new_releases := added_releases(change.before, change.after, subject, source_domain, target_domain):
        raise _build_approval_required_error(approval_domain, f"{subject} would receive {min(new_releases)}")


def _content_identity(artifact: artifact_pb2.ArtifactSpec) -> tuple[object, ...]:
    return artifact.kind, artifact.component, artifact.version, artifact.digest
