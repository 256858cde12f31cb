"""Storage of pin rotations, and pin diagnostics in `check` and `doctor`."""

from dataclasses import replace
from pathlib import Path

from souverix.node.diagnosis.check import find_pin_warnings
from souverix.node.settings import parse_settings
from souverix.node.updates.pin_files import OFFERED_FILE
from souverix.node.work.pins import OfferedRotations
from souverix.trust.documents import message_digest
from souverix.v1.node_verification_pb2 import PinRotations
from tests.support.builders.signers import Signer, pins_text


def test_rotations_are_requested_again_only_if_their_file_is_corrupt(tmp_path: Path) -> None:
    sent = PinRotations(documents=[b"one", b"two"])
    OfferedRotations(tmp_path).store(sent)
    assert OfferedRotations(tmp_path).digest() == message_digest(sent)
    (tmp_path / OFFERED_FILE).write_text("[1")
    assert OfferedRotations(tmp_path).digest() == message_digest(PinRotations())


def test_invalid_pins_and_components_without_a_signer_are_reported(tmp_path: Path) -> None:
    components = {name: {"updater": "files"} for name in ("app", "modem")}
    settings = parse_settings(state_dir=str(tmp_path), components=components)
    file = tmp_path / "node.pins.toml"

    def warnings(by_service: bool = False) -> str:
        found = find_pin_warnings(tmp_path / "node.toml", replace(settings, use_updater_service=by_service))
        return "; ".join(finding.message for finding in found)

    assert warnings() == ""
    file.write_text("name =")
    assert "so all releases will be rejected: line 1: not valid TOML" in warnings()
    file.write_text(pins_text(Signer("build").pinned("app")))
    assert warnings() == (
        f"{file} has no signer for component modem, so its releases are installed without signature verification"
    )
    file.chmod(0o666)
    assert "so all releases will be rejected" in warnings(by_service=True)
