"""Formats the preview of a bundle import, and the summary of an export."""

from collections.abc import Collection, Iterator

from rich.filesize import decimal

from souverix.cli.options import short_name
from souverix.client.rollouts import describe_restart
from souverix.formatting import enum_field_name, format_count
from souverix.v1 import controller_pb2

#: The words that the CLI uses for the resources in a collection, if it has any.
_NOUNS = {
    "policies": ("policy", "policies"),
    "artifacts": ("release", "releases"),
    "commands": ("command", "commands"),
    "jobs": ("job", "jobs"),
    "bindings": ("role binding", "role bindings"),
    "revocations": ("revocation", "revocations"),
    "domains": ("domain", "domains"),
    "releases": ("version claim", "version claims"),
    "nodes": ("node", "nodes"),
    "runs": ("rollout record", "rollout records"),
    "enrollments": ("enrollment", "enrollments"),
    "join-tokens": ("token", "tokens"),
    "controllers": ("controller", "controllers"),
}

_PARTICIPLES = {controller_pb2.BUNDLE_OPERATION_CREATE: "created", controller_pb2.BUNDLE_OPERATION_DELETE: "deleted"}


def format_preview(preview: controller_pb2.ImportPreview) -> Iterator[str]:
    """Yields an import preview as lines of text."""
    for change in preview.changes:
        yield from _format_change(change)
    for revision in preview.revisions:
        yield describe_revision(revision, "this site")
        yield from (f"  content: {_describe_release(release)}" for release in revision.earlier_releases)
    # No line may start with text from the bundle, such as a component name, because it could imitate another line.
    yield from (f"nodes: {describe_restart(restart)}" for restart in preview.restarts)
    if preview.unlisted:
        yield f"also changed: {', '.join(map(_format_resource_count, preview.unlisted))}"
    if preview.unrelated_count:
        yield f"no effect here: {format_count(preview.unrelated_count, 'resource')} of other domains"
    yield from (f"warning: {warning}" for warning in preview.warnings)


def format_pauses(results: Collection[controller_pb2.ImportResult], phrase: str) -> Iterator[str]:
    """Yields a line for each rollout that `--pause-rollouts` pauses, and for each change that it cannot hold back."""
    paused_names = sorted({name for result in results for name in result.paused_rollouts})
    if not paused_names:
        yield f"no rollout {phrase} by this import; to pause a running one, use `rollout pause`"
    for name in paused_names:
        yield f"the rollout of {_format_name(name)} {phrase}; continue it with `rollout resume`"
    for name in sorted({name for result in results for name in result.unpaused_changes}):
        yield (
            f"warning: {_format_name(name)} takes effect without a pause, because it was aborted upstream, "
            "merges concurrent edits, or belongs to a subdomain"
        )


def describe_revision(revision: controller_pb2.DeliveredRevision, recipient: str) -> str:
    """Describes which revision of a policy `recipient` gets, and which newer one is withheld."""
    versions = f" ({', '.join(revision.versions)})" if revision.versions else ""
    delivered = f"revision {revision.revision}{versions}" if revision.revision else "no revision"
    text = f"{recipient} gets {delivered} of {_format_name(revision.policy)}"
    if revision.withheld_revision:
        text += f"; revision {revision.withheld_revision} is withheld, because {revision.withheld_reason}"
    return text


def format_resource_names(resources: controller_pb2.ResourceCount) -> str:
    """Lists the resources of one collection, as in "2 policies: global/sip, global/web"."""
    names = ", ".join(map(short_name, resources.names))
    omitted_count = resources.count - len(resources.names)
    more = f" and {omitted_count} more" if omitted_count else ""
    return f"{_format_resource_count(resources)}: {names}{more}"


def _format_resource_count(resources: controller_pb2.ResourceCount) -> str:
    if nouns := _NOUNS.get(resources.collection):
        return f"{resources.count} {nouns[resources.count != 1]}"
    return f"{format_count(resources.count, 'record')} in {resources.collection}/"


def _format_name(name: str) -> str:
    """Formats a resource name with its kind, as in "policy global/sip"."""
    match name.split("/"):
        case ["domains", _, collection, _] | [collection, _] if collection in _NOUNS:
            return f"{_NOUNS[collection][0]} {short_name(name)}"
    return f"resource {name}"


def _format_change(change: controller_pb2.BundleChange) -> Iterator[str]:
    is_new = change.operation == controller_pb2.BUNDLE_OPERATION_CREATE
    participle = _PARTICIPLES.get(change.operation, "changed")
    yield f"{_format_name(change.name)} {participle} by {', '.join(change.authors) or 'unknown'}"
    if change.HasField("release"):
        yield f"  content: {_describe_release(change.release)}"
    for field in change.fields:
        old_value = "" if is_new else f"{field.old_value or '(none)'} -> "
        yield f"  {field.field}: {old_value}{field.new_value or '(none)'}"
    if change.omitted_field_count:
        yield f"  and {format_count(change.omitted_field_count, 'more field')}"
    for conflict in change.conflicts:
        outcome = "stays in effect" if conflict.local_wins else "is replaced"
        if conflict.violation:
            outcome = f"is merged, but the result is invalid: {conflict.violation}"
        scope = ", ".join(conflict.fields) or conflict.aspect
        yield f"  conflict: the local edit by {conflict.local_author} {outcome} ({scope})"
    for merge in change.merges:
        yield f"  merge: the local edit of the {merge.aspect.replace('_', ' ')} by {merge.local_author} is kept"


def _describe_release(release: controller_pb2.BundleRelease) -> str:
    size = decimal(release.size_bytes) if release.size_bytes else "no payload in this bundle"
    state = enum_field_name(release, "verification") if release.verification else "not verified yet"
    signers = f"signed by {', '.join(release.signers)}" if release.signers else "no trusted signer"
    return f"{release.component} {release.version}, {size}, {state}, {signers}"
