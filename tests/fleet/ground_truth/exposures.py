"""A history of advisories, feeds and restores, in which "not affected" and a closed item must be true.

The test acts as the distribution, so it knows which vulnerabilities affect the hosts' release, even if no feed says so.
Hosts are never updated, so a vulnerability that has had an attention item must keep it.
"""

import random
from datetime import UTC, datetime, timedelta

from souverix.v1.vulnerability_pb2 import FindVulnerableNodesRequest
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.ground_truth.claims import FalseClaim
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip

STEP_COUNT = 10

#: Every simulated host runs this release, and has this package in a version from 1.0 to 1.x.
RELEASE, NEXT_RELEASE, PACKAGE = "Debian:12", "Debian:13", "openssl"

#: How long a controller may take to match a feed and to record the result.
MATCHING_TIME_S = 15


class ExposureWorld:
    """A root controller with one host, and the distribution that publishes advisories."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.root = fleet, fleet.root
        fleet.add_node("host")
        self._day = datetime.now(UTC) - timedelta(days=365)
        self._is_release_tracked = True
        self._records: list[bytes] = []
        #: Whether each vulnerability affects the host.
        self._truth: dict[str, bool] = {}
        self._open_items: set[str] = set()

    def publish(self, is_affected: bool, days_later: int, schema: str) -> None:
        """Publishes an advisory. One with a future schema names the host's release in a way that 1.9 does not know."""
        self._day += timedelta(days=days_later)
        self._truth[id_ := f"CVE-2099-{len(self._truth):04}"] = is_affected
        entries = [osv_affected(NEXT_RELEASE, PACKAGE, "introduced=0 fixed=9-1")]
        if self._is_release_tracked and schema == "1.9.0":
            entries.append(osv_affected(RELEASE, PACKAGE, f"introduced=0 fixed={9 if is_affected else 0.1}-1"))
        day = self._day.isoformat()
        self._records.append(osv_record(id_, *entries, published=day, modified=day, schema_version=schema))

    def end_support(self, is_announced: bool) -> None:
        """Stops tracking the host's release, with or without an advisory for all of its packages."""
        self._is_release_tracked = False
        if is_announced:
            self._truth["x_EOL"], day = True, self._day.isoformat()
            self._records.append(osv_record("x_EOL", osv_affected(RELEASE, "*", "introduced=0"), modified=day))

    def import_feed(self) -> None:
        self._import(self._records, "--complete")

    def import_selection(self) -> None:
        """Unless there is a feed, imports a team's own advisory, and each vulnerability for another release."""
        day = self._day.isoformat()
        own = osv_record("x_ACME-1", osv_affected(RELEASE, "acme", "introduced=0"), modified=day)
        others = (
            osv_record(f"GHSA-{id_}", osv_affected("Debian:14", PACKAGE, "introduced=0"), aliases=[id_], modified=day)
            for id_ in self._truth
            if id_.startswith("CVE")
        )
        if not self.root.ctl("get feeds -o json").json.get("feeds"):
            self._import([own, *others])

    def restore(self) -> None:
        self.root.restore(self.root.back_up())
        self.fleet.advance(seconds=RECONNECT_TIME_S)

    def check(self) -> None:
        """Raises `FalseClaim`."""
        self.fleet.advance(seconds=MATCHING_TIME_S)
        for id_, is_affected in self._truth.items():
            counts = self.root.api.FindVulnerableNodes(FindVulnerableNodesRequest(vulnerability=id_)).counts
            if is_affected and counts.not_affected:
                raise FalseClaim(f"not affected: the host has {id_}")
            if counts.affected and not is_affected:
                raise FalseClaim(f"affected: the host does not have {id_}")
        titles = {item.title for item in self.root.attention("VULNERABILITY")}
        if closed := self._open_items - titles:
            raise FalseClaim(f"closed item: nothing has fixed {sorted(closed)}")
        self._open_items = titles

    def check_ruled_out(self, id_: str) -> None:
        """Raises `FalseClaim` unless the host is not affected, because "unknown" alone would pass every check."""
        if not self.root.api.FindVulnerableNodes(FindVulnerableNodesRequest(vulnerability=id_)).counts.not_affected:
            raise FalseClaim(f"unknown: the feed rules out {id_}")

    def _import(self, records: list[bytes], *options: str) -> None:
        # The host has Python packages too, and is never ruled out without their feed.
        python = osv_record("PYSEC-1", osv_affected("PyPI", "other", "introduced=0"), modified=self._day.isoformat())
        (path := self.fleet.directory / "advisories.zip").write_bytes(build_zip([*records, python]))
        self.root.ctl("create advisories", path, *options)


def run_exposure_history(world: ExposureWorld, seed: int) -> None:
    """Runs one history, printing its steps. Raises `FalseClaim`."""
    rng = random.Random(f"exposures {seed}")
    world.publish(False, 0, "1.9.0")
    world.publish(True, 0, "1.9.0")
    world.import_feed()
    world.check()
    world.check_ruled_out("CVE-2099-0000")
    last_supported_step = rng.randrange(STEP_COUNT)
    for step in range(STEP_COUNT):
        advisory = (rng.random() < 0.7, rng.choice((1, 1, 5, 30)), rng.choice(("1.9.0", "1.9.0", "1.9.0", "1.10.0")))
        (action,) = rng.choices((world.import_feed, world.import_selection, world.restore), (3, 2, 2))
        print("publish", *advisory, "and", action.__name__)
        world.publish(*advisory)
        if step == last_supported_step:
            print("end_support", is_announced := rng.random() < 0.3)
            world.end_support(is_announced)
        action()
        world.check()
