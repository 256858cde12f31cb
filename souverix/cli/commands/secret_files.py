"""Encrypts the secrets in resource files, so that the files can be committed (docs/use/secrets.md)."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from pathlib import Path

import yaml

from souverix.cli import options, verbs
from souverix.cli.commands.declarations import parse_declaration
from souverix.cli.commands.resource_files import find_resource_files
from souverix.cli.documents import STDIN, Encrypt, iter_documents, path_within_configuration, prefix_errors, read_bytes
from souverix.cli.encryption import build_domain_encryptor, build_node_encryptor
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.files import write_durably
from souverix.formatting import format_count
from souverix.inputs.documents import is_json_file
from souverix.inputs.text import decode_text
from souverix.inputs.yaml_dialect import SECRET_TAG, compose_yaml, count_secrets, resolve_entries
from souverix.settings.options import option
from souverix.trust.secret_values import SecretPath


@verbs.create.command("secrets")
@option(
    "-f --file DIR",
    "A YAML file or a directory of YAML files, as for `apply`. Repeatable.",
    "paths",
    multiple=True,
    required=True,
    type=options.FILE,
)
@options.key_holder_option
def encrypt_secrets(session: Session, paths: Sequence[Path], key_holder: str | None) -> None:
    """Encrypt the !secret values in resource files, in place. The rest of each file is unchanged.

    A policy's secrets are encrypted for its domain, and a node's secrets are encrypted for that node. The domain or
    node must already exist.

    \b
    souverixctl create secrets -f fleet/
    """
    files = [file for path in paths for file in find_resource_files(path)]
    if any(str(file) == STDIN or not file.is_file() for file in files):
        raise BadInput("standard input or a pipe cannot be changed in place", "save it to a file first")

    @cache
    def get_encryptor(collection: str, name: str) -> Encrypt:
        if collection == "nodes":
            return build_node_encryptor(session, f"nodes/{name}")
        return build_domain_encryptor(session, name, key_holder)

    count = sum(_encrypt_file(file, get_encryptor) for file in files)
    session.output.note(f"{format_count(count, 'secret')} encrypted", "")


def _encrypt_file(file: Path, get_encryptor: Callable[[str, str], Encrypt]) -> int:
    """Atomically encrypts a file's secrets and returns their count. Raises ClientError, FilesUnusable or OSError."""
    _, data = read_bytes(str(file))
    with prefix_errors(str(file)):
        text = decode_text(data)
    if SECRET_TAG not in text or is_json_file(file):
        return 0
    byte_order_mark = data.removesuffix(text.encode())
    documents = list(iter_documents(str(file), text, lambda *_: ""))
    trees = [tree for tree in compose_yaml(text) if isinstance(tree, yaml.MappingNode)]
    replacements: dict[tuple[int, int], str] = {}
    for (location, document), tree in zip(documents, trees, strict=True):
        with prefix_errors(location):
            for field_path, node in _find_secrets(tree, ()):
                start = node.start_mark.index
                span = start, start + len(text[start : node.end_mark.index].rstrip())
                if span in replacements:
                    raise BadInput(
                        f"{'.'.join(field_path)} is a YAML alias of another secret, but an encrypted "
                        "secret is bound to a single field",
                        "replace the alias with its own !secret value",
                    )
                collection, name, *_ = parse_declaration(document, location).resource.name.split("/")
                replacements[span] = get_encryptor(collection, name)(node.value, path_within_configuration(field_path))
    if len(replacements) < count_secrets(text):
        raise BadInput(f"{file}: a merged !secret value is overridden everywhere it is used", "remove the unused value")
    for (start, end), value in sorted(replacements.items(), reverse=True):
        text = f'{text[:start]}"{value}"{text[end:]}'
    if replacements:
        mode = file.stat().st_mode
        write_durably(file.resolve(), byte_order_mark + text.encode(), private=True)
        file.chmod(mode)
    return len(replacements)


def _find_secrets(node: yaml.Node, field_path: SecretPath) -> Iterator[tuple[SecretPath, yaml.Node]]:
    """Yields the field path and YAML node of every value tagged !secret."""
    if isinstance(node, yaml.MappingNode):
        for name, (_, value) in resolve_entries(node).items():
            yield from _find_secrets(value, (*field_path, name))
    elif isinstance(node, yaml.SequenceNode):
        for value in node.value:
            yield from _find_secrets(value, field_path)
    elif node.tag == SECRET_TAG:
        yield field_path, node
