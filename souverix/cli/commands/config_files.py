"""Shows the configuration files that a node would get. The controller merges, and the templates are filled here."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.declarations import read_declarations
from souverix.cli.commands.fleet_changes import plan
from souverix.cli.commands.supply.payloads import digest_of, download_to, release_files
from souverix.cli.exit_codes import ExitCode
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, Refused
from souverix.manifest.archive import ReleaseFiles
from souverix.manifest.declaration import merged_templates, split_configuration
from souverix.settings.options import option
from souverix.templates.rendering import render
from souverix.trust.documents import document_of
from souverix.trust.secret_values import PREFIX, id_of
from souverix.v1 import policy_pb2


@verbs.get.command("files")
@click.argument("node")
@option(
    "-f --file DIR",
    "Declarations, as for `apply`. Show what they would change in the files.",
    "path",
    type=options.FILE,
)
@option(
    "--payload FILE",
    "The archive of a release, so that it is not downloaded. Repeatable.",
    "archives",
    multiple=True,
)
@listing.options(formats=())
def get_files(session: Session, node: str, path: Path | None, archives: Sequence[str]) -> None:
    """Show the configuration files that a node would get, with secrets hidden.

    With -f, it shows a diff, and changes nothing. Exit code 9: a file would change.

    \b
    souverixctl get files gw-1
    souverixctl get files gw-1 -f redis.yaml
    """
    request = policy_pb2.PreviewNodeRequest(name=f"nodes/{node.removeprefix('nodes/')}")
    releases, output = {"": ReleaseFiles()}, session.output
    for archive in archives:
        with Path(archive).open("rb") as file:
            releases[digest_of(archive)] = release_files(file, archive)
    files, faults, _ = _files(session, request, releases)
    if path is not None:
        for fault in faults:
            output.warn(f"without the change: {fault}")
        _add_changes(session, request, path)
        after, faults, unknown = _files(session, request, releases)
        diffs = {
            name: _diff(name, files.get(name), after.get(name))
            for name in sorted(files | after)
            if name in after or name.partition("/")[0] not in unknown
        }
        files = {name: diff for name, diff in diffs.items() if diff}
    if faults:
        raise BadInput(
            "; ".join(faults),
            "correct the template or the values; until then, the node keeps its files",
        )
    if not output.is_table:
        output.document({"diffs" if path else "files": files})
    elif not files:
        output.note(
            "no known file would change" if path else "no templates are known for this node"
        )
    else:
        for name, text in files.items():
            for line in (
                (text if path else f"==> {name} <==\n{text}").removesuffix("\n").split("\n")
            ):
                # A template's author must not control the terminal.
                click.echo(
                    "".join(c if c.isprintable() or c == "\t" else ascii(c)[1:-1] for c in line)
                )
    if path and files:
        raise click.exceptions.Exit(ExitCode.DIFFERENT)


def _add_changes(session: Session, request: policy_pb2.PreviewNodeRequest, path: Path) -> None:
    for change in plan(session, *read_declarations(path), prune=False, take_over=True):
        after = change.after
        if change.kind.noun == "policy":
            request.policies.add(name=after.name, spec=after.spec)
        elif after.name == request.name:
            request.spec.CopyFrom(after.spec)
            request.desired_state.CopyFrom(after.desired_state)
            if "domain" in change.values:
                session.output.warn("the preview leaves out the node's move")
        elif change.kind.field == "artifact":
            session.output.warn(f"the preview leaves out {change.subject}")


def _files(
    session: Session, request: policy_pb2.PreviewNodeRequest, releases: dict[str, ReleaseFiles]
) -> tuple[dict[str, str], list[str], set[str]]:
    """Returns the texts by COMPONENT/PATH, why some are missing, and the components whose release is unknown.

    It adds to `releases`, which are by digest.
    """
    reply, files, faults, unknown = session.connection.call(request), {}, [], set()
    for part in reply.components:
        name = part.component
        if part.version and not part.has_release:
            unknown.add(name)
            session.output.warn(
                f"{name} {part.version} has no artifact for this node, so its templates are unknown"
            )
        if part.payload_digest not in releases:
            releases[part.payload_digest] = _downloaded(
                session, part.payload_digest, f"{name} {part.version}"
            )
        release = releases[part.payload_digest]
        try:
            of_policy, values = split_configuration(document_of(part.configuration))
            templates = merged_templates(
                release.templates, of_policy, release.manifest.policy_files or None
            )
            rendered = render(templates, _hidden(values), reply.labels)
        except ValueError as error:
            faults.append(f"{name}: {error}")
        else:
            files.update({f"{name}/{path}": text for path, text in rendered.files.items()})
    return files, faults, unknown


def _downloaded(session: Session, digest: str, release: str) -> ReleaseFiles:
    with TemporaryFile() as file:
        try:
            download_to(session, digest, file)
        except Refused as refused:
            raise ClientError(
                f"the archive of {release} cannot be downloaded: {refused.message}",
                "ask the node's own controller, or give the archive with --payload",
            ) from refused
        file.seek(0)
        return release_files(file, release)


def _hidden(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _hidden(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_hidden(each) for each in value]
    is_secret = isinstance(value, str) and value.startswith(PREFIX)
    return f"<secret {id_of(value)[:8]}>" if is_secret else value


def _diff(name: str, before: str | None, after: str | None) -> str:
    if before == after:
        return ""
    old, new = ([] if text is None else text.split("\n") for text in (before, after))
    # The last line break begins no line. It is shown only if one side lacks it.
    if not any(old[-1:] + new[-1:]) and (before or after):
        old, new = old[:-1], new[:-1]
    names = ["/dev/null" if text is None else name for text in (before, after)]
    return "\n".join(difflib.unified_diff(old, new, names[0], names[1], lineterm=""))
