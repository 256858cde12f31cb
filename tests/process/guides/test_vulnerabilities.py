"""The vulnerability guide works as written on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo
from tools.lab.waiting import eventually

GUIDE = "security/vulnerabilities.md"


def test_a_vulnerability_is_found_suppressed_and_kept_out_of_new_releases(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(f"{GUIDE}#import-advisories")
        # The demo can be ready before the root has received every node's SBOM.
        eventually(lambda: reader.follow(f"{GUIDE}#find-affected-nodes"))
        for section in ("fix-a-vulnerability", "suppress-a-vulnerability", "reject-vulnerable-releases", "verify"):
            reader.follow(f"{GUIDE}#{section}")
