"""`souverixctl` either uses every value of a repeated option, or rejects the command."""

from pathlib import Path

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import Fleet


def declare_node(directory: Path, node: str) -> Path:
    directory.mkdir(exist_ok=True)
    file = directory / f"{node}.yaml"
    file.write_text(f"owner: team\n---\nnode: {{name: {node}, domain: global}}\n")
    return file


def list_nodes(fleet: Fleet) -> list[str]:
    return [node["name"] for node in fleet.root.ctl("get nodes -o json").json["nodes"]]


def test_prune_keeps_the_resources_of_every_path(fleet: Fleet) -> None:
    ctl, directory = fleet.root.ctl, fleet.directory / "files"
    first, second, _ = (declare_node(directory, node) for node in ("n1", "n2", "n3"))
    ctl("apply --yes -f", directory)

    ctl("apply --prune --yes -f", first, "-f", second)

    assert list_nodes(fleet) == ["nodes/n1", "nodes/n2"]
    ctl("diff --prune -f", first, "-f", second)


def test_overlapping_paths_are_read_once(fleet: Fleet) -> None:
    directory = fleet.directory / "files"
    declare_node(directory, "n1")
    declare_node(directory, "n2")

    fleet.root.ctl("apply --yes -f", directory, "-f", directory / "../files/n1.yaml")

    assert list_nodes(fleet) == ["nodes/n1", "nodes/n2"]


def test_one_unusable_path_fails_the_whole_command(fleet: Fleet) -> None:
    file = declare_node(fleet.directory / "files", "n1")
    declare_node(fleet.directory / "copy", "n1")
    (fleet.directory / "empty").mkdir()
    (fleet.directory / "empty.yaml").touch()
    for path, error in {
        "missing": "does not exist",
        "empty": "contains no resources",
        "empty.yaml": "contains no resources",
        "copy": "already declared",
    }.items():
        paths = ("-f", fleet.directory / path, "-f", file)
        assert error in fleet.root.ctl("apply --prune --yes", *paths, code=ExitCode.USAGE).err


def test_conflicting_values_are_rejected(fleet: Fleet) -> None:
    for line in (
        "-o json get nodes -o yaml",
        "--timeout 5s get nodes --timeout 6s",
        "get nodes -l site=a -l tier=b",
        "create node n1 --label site=a --label site=b",
        "create policy global/p --version app=1 --version app=2",
        "create policy global/p --version app=1 --version 2",
        "create policy global/p --updater app=systemd --updater app=removed",
        "create policy global/p --config app:port=1 --config app:port=2",
    ):
        assert "more than once" in fleet.root.ctl(line, code=ExitCode.USAGE).err, line


def test_repeating_the_same_value_is_accepted(fleet: Fleet) -> None:
    fleet.root.ctl("-o json --no-color get nodes -o json --output=json --no-color")
