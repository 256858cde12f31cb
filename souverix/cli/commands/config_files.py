"""`souverixctl get files`, which previews a node's configuration files.

The controller merges the configuration, and the CLI renders the templates locally.
"""

import difflib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.declarations import read_declarations
from souverix.cli.commands.fleet_changes import plan_changes
from souverix.cli.commands.supply.payloads import compute_file_digest, download_payload, read_release_files
from souverix.cli.exit_codes import ExitCode
from souverix.cli.session import Session
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.manifest.archive import ReleaseFiles
from souverix.manifest.declaration import merge_templates, split_configuration
from souverix.settings.options import option
from souverix.templates.rendering import render
from souverix.trust.documents import struct_to_document
from souverix.trust.secret_values import PREFIX, compute_secret_id
from souverix.v1 import policy_pb2


@verbs.get.command("files")
@click.argument("node")
@option(
    "-f --file DIR",
    "Resource files, as for `apply`. Show how applying them would change the node's configuration files. Repeatable.",
    "paths",
    multiple=True,
    type=options.FILE,
)
@option(
    "--payload FILE", "Use this local release archive instead of downloading it. Repeatable.", "archives", multiple=True
)
@listing.options(formats=())
def get_files(session: Session, node: str, paths: Sequence[Path], archives: Sequence[str]) -> None:
    """Preview a node's rendered configuration files, with secrets redacted.

    With -f, print a diff without changing anything, and exit with code 9 if any file would change.

    \b
    souverixctl get files gw-1
    souverixctl get files gw-1 -f redis.yaml
    """
    request = policy_pb2.PreviewNodeRequest(name=f"nodes/{node.removeprefix('nodes/')}")
    releases, output = {"": ReleaseFiles()}, session.output
    for archive in archives:
        with Path(archive).open("rb") as file:
            releases[compute_file_digest(archive)] = read_release_files(file, archive)
    files, errors, _ = _render_files(session, request, releases)
    if paths:
        for error in errors:
            output.warn(f"the current configuration fails to render: {error}")
        _add_proposed_changes(session, request, paths)
        proposed_files, errors, unknown_components = _render_files(session, request, releases)
        diffs = {
            name: _format_diff(name, files.get(name), proposed_files.get(name))
            for name in sorted(files | proposed_files)
            if name in proposed_files or name.partition("/")[0] not in unknown_components
        }
        files = {name: diff for name, diff in diffs.items() if diff}
    if errors:
        raise BadInput(
            "; ".join(errors),
            "fix the template or its values; the node keeps its current files until rendering succeeds",
        )
    if not output.is_table:
        output.document({"diffs" if paths else "files": files})
    elif not files:
        output.note("no changes in the files that could be previewed" if paths else "no templates found for this node")
    else:
        for name, text in files.items():
            for line in (text if paths else f"==> {name} <==\n{text}").removesuffix("\n").split("\n"):
                # Escape control characters to prevent a template from injecting terminal escape sequences.
                click.echo("".join(char if char.isprintable() or char == "\t" else ascii(char)[1:-1] for char in line))
    if paths and files:
        raise click.exceptions.Exit(ExitCode.DIFFERENT)


def _add_proposed_changes(session: Session, request: policy_pb2.PreviewNodeRequest, paths: Sequence[Path]) -> None:
    """Adds the policy and node changes from the resource files at `paths` to a preview request."""
    changes = plan_changes(session, *read_declarations(paths), prune=False, take_over=True).changes
    for change in changes:
        proposed_resource = change.after
        if change.kind.noun == "policy":
            request.policies.add(name=proposed_resource.name, spec=proposed_resource.spec)
        elif proposed_resource.name == request.name:
            request.spec.CopyFrom(proposed_resource.spec)
            request.desired_state.CopyFrom(proposed_resource.desired_state)
            if "domain" in change.values:
                session.output.warn("the preview ignores the node's move to another domain")
        elif change.kind.field == "artifact":
            session.output.warn(f"the preview ignores changes to {change.subject}")


def _render_files(
    session: Session, request: policy_pb2.PreviewNodeRequest, releases: dict[str, ReleaseFiles]
) -> tuple[dict[str, str], list[str], set[str]]:
    """Renders a node's templates. Downloaded releases are cached in `releases`, keyed by payload digest.

    Returns the file contents keyed by COMPONENT/PATH, the rendering errors, and the components with no known release.
    """
    reply, files, errors, unknown_components = session.connection.call(request), {}, [], set()
    for component in reply.components:
        name = component.component
        if component.version and not component.has_release:
            unknown_components.add(name)
            session.output.warn(
                f"cannot preview the templates of {name} {component.version}: no artifact matches this node"
            )
        if component.payload_digest not in releases:
            releases[component.payload_digest] = _download_release(
                session, component.payload_digest, f"{name} {component.version}"
            )
        release = releases[component.payload_digest]
        try:
            policy_templates, values = split_configuration(struct_to_document(component.configuration))
            templates = merge_templates(release.templates, policy_templates, release.manifest.policy_files or None)
            render_result = render(templates, _redact_secrets(values), reply.labels)
        except ValueError as error:
            errors.append(f"{name}: {error}")
        else:
            files.update({f"{name}/{path}": text for path, text in render_result.files.items()})
    return files, errors, unknown_components


def _download_release(session: Session, digest: str, release: str) -> ReleaseFiles:
    with TemporaryFile() as file:
        try:
            download_payload(session, digest, file)
        except ApiError as error:
            raise ClientError(
                f"failed to download the archive of {release}: {error.message}",
                "connect to the node's own controller, or pass a local copy with --payload",
            ) from error
        file.seek(0)
        return read_release_files(file, release)


def _redact_secrets(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _redact_secrets(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_redact_secrets(item) for item in value]
    is_secret = isinstance(value, str) and value.startswith(PREFIX)
    return f"<secret {compute_secret_id(value)[:8]}>" if is_secret else value


def _format_diff(name: str, old_text: str | None, new_text: str | None) -> str:
    if old_text == new_text:
        return ""
    old_lines, new_lines = ([] if text is None else text.split("\n") for text in (old_text, new_text))
    # Drop the empty item after a trailing newline, unless only one side ends with a newline.
    if not any(old_lines[-1:] + new_lines[-1:]) and (old_text or new_text):
        old_lines, new_lines = old_lines[:-1], new_lines[:-1]
    names = ["/dev/null" if text is None else name for text in (old_text, new_text)]
    return "\n".join(difflib.unified_diff(old_lines, new_lines, names[0], names[1], lineterm=""))
