"""The domain guide's transfer, quotas and data restrictions work as written. `test_day_two.py` runs the other tasks."""

from pathlib import Path

from tests.process.guides.reader import Reader, write_profile
from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

GUIDE = "operate/domains.md"


def test_a_zone_is_transferred_limited_and_restricted(tmp_path: Path) -> None:
    with LocalFederation(tmp_path / "federation", [TOP, DomainPlan("zone-1", "global", log="sqlite")]) as federation:
        federation.start_all()
        reader = Reader(tmp_path / "home", write_profile(federation))
        for section in ("transfer-authority", "limit-data-from-child-domains", "keep-data-within-a-domain", "verify"):
            reader.follow(f"{GUIDE}#{section}")
