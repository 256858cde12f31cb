"""A controller renews its configured certificate, unless the key is in a separate file."""

import shutil

import pytest

from tests.fleet.fleet import Fleet


@pytest.mark.parametrize(("key_file", "is_renewed"), [("identity.pem", True), ("key.pem", False)])
def test_a_single_file_is_renewed_as_the_helm_chart_requires(fleet: Fleet, key_file: str, is_renewed: bool) -> None:
    root, stored = fleet.root, fleet.root.data_dir / "keys" / "identity.pem"
    root.stop()
    key = shutil.copy(stored, fleet.directory / key_file)
    certificate = stored.rename(fleet.directory / "identity.pem")
    root.configure(
        {"tls": {"certificate": str(certificate), "key": str(key), "roots": str(stored.with_name("roots.pem"))}}
    )
    fleet.clock.block(seconds=6 * 86_400)

    root.start()
    fleet.advance(seconds=10)

    assert stored.exists() == is_renewed
