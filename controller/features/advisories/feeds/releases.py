"""Determines which distribution releases an advisory archive still tracks.

Archives keep old records, so a mention of a release does not show that new vulnerabilities are recorded for it. For
example, Debian's archive of February 2025 has notices for every release since 3.0, but tracks only Debian 11 to 13.
"""

from typing import Final

from controller.features.advisories.osv.records import Advisory

#: A release is no longer tracked if its newest record was published this long before the archive's newest record.
#: This tolerates a quiet release in lists. To rule out a particular vulnerability, no silence is tolerated.
MAX_SILENCE_MS: Final = 14 * 86_400_000

#: Debian and Ubuntu announce fixes in notices, and track the status of each CVE in separate records.
_NOTICE_PREFIXES: Final = ("DSA-", "DLA-", "DTSA-", "USN-", "LSN-")


class TrackedReleases:
    """Collects the releases of one ecosystem from an archive's records."""

    def __init__(self) -> None:
        #: Both dicts map a release to its latest publication time.
        self._notices_ms: dict[str, int] = {}
        self._records_ms: dict[str, int] = {}

    def add(self, advisory: Advisory, release: str) -> None:
        """Records that an advisory has an entry for a release."""
        latest_ms = self._notices_ms if advisory.id.startswith(_NOTICE_PREFIXES) else self._records_ms
        latest_ms[release] = max(latest_ms.get(release, 0), advisory.published_ms)

    def find_current(self) -> dict[str, int]:
        """Returns the latest publication time of each tracked release, sorted by release.

        Notices count only if the archive has no other records.
        """
        latest_ms = self._records_ms or self._notices_ms
        cutoff_ms = max(latest_ms.values(), default=0) - MAX_SILENCE_MS
        return {release: time_ms for release, time_ms in sorted(latest_ms.items()) if time_ms >= cutoff_ms}
