from pathlib import Path

from souverix.node.host.secure_erase import erase


def test_erase_overwrites_files_first_and_does_not_follow_symlinks(tmp_path: Path) -> None:
    directory, elsewhere = tmp_path / "directory", tmp_path / "elsewhere"
    for path in (directory, elsewhere):
        path.mkdir()
        (path / "key").write_text("secret")
    (tmp_path / "same").hardlink_to(directory / "key")
    (directory / "link").symlink_to(elsewhere / "key")
    (tmp_path / "link").symlink_to(elsewhere)

    for path in (directory, tmp_path / "link", tmp_path / "missing"):
        erase(path)
    assert {path.name for path in tmp_path.iterdir()} == {"elsewhere", "same"}
    assert (tmp_path / "same").read_bytes() == bytes(len("secret"))
    assert (elsewhere / "key").read_text() == "secret"
