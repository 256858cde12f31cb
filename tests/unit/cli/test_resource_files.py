"""A file or link that might hold resources is read, or is an error."""

import errno
import os
from pathlib import Path
from typing import NoReturn

import pytest

from souverix.cli.commands.declarations import read_declarations
from souverix.client.errors import BadInput


def declare(file: Path, node: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f'{{"node": {{"name": "{node}"}}}}')


def read_nodes(*paths: Path, prune: bool = True) -> list[str]:
    return sorted(found.resource.name.removeprefix("nodes/") for found in read_declarations(paths, prune=prune)[1])


@pytest.fixture
def files(tmp_path: Path) -> Path:
    declare(tmp_path / "files/a.yaml", "a")
    return tmp_path / "files"


@pytest.mark.parametrize("name", ["b.YAML", "b.Yml", "B.JSON", "directory.yaml/b.yaml"])
def test_a_suffix_can_have_any_letter_case(files: Path, name: str) -> None:
    declare(files / name, "b")
    assert read_nodes(files) == ["a", "b"]


def test_hidden_and_backup_files_are_skipped(files: Path) -> None:
    for name in ("b.yaml~", "b.yaml.orig", ".b.yaml", ".github/b.yaml", "README"):
        declare(files / name, "b")
    (files / ".#a.yaml").symlink_to("an editor's lock")
    assert read_nodes(files) == ["a"]


def test_links_are_followed_and_each_file_is_read_once(files: Path) -> None:
    for node in ("b", "c", "d"):
        declare(files.parent / node / "node.json", node)
    for link, target in {"b": "../b", "b2": "../b", "b/c": "../c", "b/c/b": "../b", "d": "../d/node.json"}.items():
        (files / link).symlink_to(target)
    (files / "again.yaml").symlink_to("a.yaml")
    assert read_nodes(files, files / "b") == ["a", "b", "c", "d"]


@pytest.mark.parametrize(
    ("target", "cause"),
    [("../gone", "No such file"), ("link", "Too many levels"), (".", "contains it"), ("..", "contains it")],
)
def test_a_broken_or_looping_link_is_an_error(files: Path, target: str, cause: str) -> None:
    (files / "link").symlink_to(target)
    with pytest.raises(BadInput, match=f"files/link .*{cause}"):
        read_nodes(files, prune=False)


def test_an_unreadable_directory_is_an_error(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    declare(files / "locked/b.yaml", "b")
    scandir = os.scandir

    def deny(path: str) -> NoReturn:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)

    # File modes do not restrict root, which the tests may run as.
    monkeypatch.setattr(os, "scandir", lambda path: deny(path) if "/locked" in str(path) else scandir(path))
    with pytest.raises(BadInput, match="locked: Permission denied"):
        read_nodes(files)


def test_a_pipe_is_read_only_if_it_is_named_on_the_command_line(files: Path) -> None:
    read_end, write_end = os.pipe()
    with open(read_end), open(write_end, "w") as writer:
        writer.write("node: {name: b}")
        writer.close()
        assert read_nodes(files, Path(f"/dev/fd/{read_end}")) == ["a", "b"]
    os.mkfifo(files / "pipe.yaml")
    with pytest.raises(BadInput, match="is not a regular file"):
        read_nodes(files)


@pytest.mark.parametrize("text", ["", "\n", "\ufeff\r\n", "---\n", "null\n"])
def test_a_blank_file_prevents_pruning_unless_it_has_a_comment(files: Path, text: str) -> None:
    (files / "b.yaml").write_text(text)
    assert read_nodes(files, prune=False) == ["a"]
    with pytest.raises(BadInput, match=r"b\.yaml contains no resources"):
        read_nodes(files)
    (files / "b.yaml").write_text(f"{text}# node: {{name: b}}\n")
    assert read_nodes(files) == ["a"]


def test_an_empty_directory_prevents_pruning_only_if_it_is_a_submodule(files: Path) -> None:
    (files / "shared").mkdir()
    assert read_nodes(files) == ["a"]
    (files.parent / ".gitmodules").write_text('[submodule "shared"]\n\tpath = files/shared\n\turl = ../shared\n')
    assert read_nodes(files, prune=False) == ["a"]
    with pytest.raises(BadInput, match="shared is a Git submodule that is not checked out"):
        read_nodes(files)


@pytest.mark.parametrize("target", ["../shared", "../shared/b.yaml", "../missing", ".hidden"])
def test_a_link_that_git_checked_out_as_a_text_file_is_an_error(files: Path, target: str) -> None:
    (files.parent / "shared").mkdir()
    (files / ".hidden").mkdir()
    (files / "policies").write_text(target)
    with pytest.raises(BadInput, match="policies is a symbolic link that Git checked out as a text file"):
        read_nodes(files)


@pytest.mark.parametrize("text", ["", "1.0", "../README.md", "../files\n", "\0", "x" * 300, "/", "../deploy.sh prod"])
def test_other_files_without_a_suffix_are_skipped(files: Path, text: str) -> None:
    (files.parent / "README.md").touch()
    (files / "NOTES").write_text(text)
    assert read_nodes(files) == ["a"]


@pytest.mark.parametrize("text", ["prod", ".", "a.yaml", "../files/prod/b.yaml", "./build"])
def test_a_file_that_names_something_among_the_resource_files_hides_nothing(files: Path, text: str) -> None:
    declare(files / "prod/b.yaml", "b")
    (files / "ENVIRONMENT").write_text(text)
    assert read_nodes(files) == ["a", "b"]


def test_an_unreadable_file_that_is_no_resource_file_is_skipped(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (key := files / "signing.key").write_text("another user's key")
    read_bytes = Path.read_bytes

    def deny(path: Path) -> NoReturn:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)

    monkeypatch.setattr(Path, "read_bytes", lambda path: deny(path) if path == key else read_bytes(path))
    assert read_nodes(files) == ["a"]


def test_an_invalid_name_of_a_supply_policy_states_the_valid_forms(files: Path) -> None:
    (files / "b.yaml").write_text("supplyPolicy: {name: domains/lab/supplyPolicy}")
    with pytest.raises(BadInput) as raised:
        read_nodes(files)
    assert "*" not in raised.value.message
    assert raised.value.next_step.startswith("use the domain's ID, or domains/DOMAIN/")
