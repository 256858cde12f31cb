"""Periodically imports advisory archives from configured URLs."""

import asyncio
import hashlib
import logging
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Final

import httpx

from controller.config.sections import AdvisorySourceSection, ConfigError
from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogError
from controller.features.advisories.feeds.archives import InvalidFeedFile
from controller.features.advisories.feeds.auditing import build_audit_fields
from controller.features.advisories.feeds.live import LiveFeeds
from controller.fleet.audit.entries import write_audit
from controller.replica.journal import Journal
from federation.writes.proposal import Proposal
from souverix.dial.proxies import httpx_options
from souverix.settings.addresses import is_safe_url
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Idle timeout and total timeout of a download, in seconds. The total allows for a gigabyte at 50 kB/s.
IDLE_TIMEOUT_S: Final = 60.0
DOWNLOAD_TIMEOUT_S: Final = 6 * 3600.0

#: Initial retry delay in seconds. It doubles up to the import interval, because each attempt may download the entire
#: archive.
FIRST_RETRY_S = 60.0

#: Maximum number of unreadable records logged per archive.
MAX_LOGGED_RECORDS: Final = 100

#: Mirrors and object stores typically redirect once or twice.
MAX_REDIRECTS: Final = 5

_CONDITIONAL_HEADERS: Final = {b"etag": b"If-None-Match", b"last-modified": b"If-Modified-Since"}


class _DownloadError(Exception):
    """The server did not return a usable archive."""


class ScheduledSource:
    """Imports from one URL. The constructor raises `ConfigError` if the CA file cannot be loaded.

    Messages identify the source by name, because the URL may contain a token.
    """

    def __init__(self, settings: AdvisorySourceSection, feeds: LiveFeeds) -> None:
        self._settings = settings
        self._feeds = feeds
        self._name = f"source {settings.name}"
        #: Conditional request headers that skip the download if the file is unchanged since the last import.
        self._conditional_headers: dict[bytes, bytes] = {}
        try:
            self._tls = ssl.create_default_context(cafile=settings.ca or None)
        except (OSError, ValueError) as error:
            raise ConfigError(f"failed to load the CA file of advisory {self._name}: {error}") from error

    async def run(self, journal: Journal) -> None:
        """Imports immediately and then at the configured interval, until cancelled."""
        interval_s, retry_s = self._settings.interval_hours * 3600, 0.0
        try:
            while True:
                problem = await self.try_import(journal)
                self._feeds.set_problem(self._name, problem)
                retry_s = min(2 * retry_s or FIRST_RETRY_S, interval_s) if problem else 0.0
                await asyncio.sleep(retry_s or interval_s)
        finally:
            self._feeds.set_problem(self._name, "")  # The next leader reports its own errors.

    async def try_import(self, journal: Journal) -> str:
        """Imports the file if it has changed. Returns an error message, or an empty string on success."""
        try:
            await asyncio.wait_for(self._import(journal), DOWNLOAD_TIMEOUT_S)
        except TimeoutError, httpx.TimeoutException:
            return "the download timed out"
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            return f"the download failed: {str(error) or type(error).__name__:.200}"
        except (_DownloadError, InvalidFeedFile, OSError) as error:
            return str(error)
        except (JournalError, LogError) as error:
            return f"imported the file, but failed to write the audit record: {error}"
        return ""

    async def _import(self, journal: Journal) -> None:
        url, headers = self._settings.url, {b"Accept-Encoding": b"identity", **self._conditional_headers}
        proxy_options = httpx_options(url, os.environ)
        async with httpx.AsyncClient(verify=self._tls, timeout=IDLE_TIMEOUT_S, **proxy_options) as http:
            request = http.build_request("GET", url, headers=headers)
            for _ in range(MAX_REDIRECTS + 1):
                async with aclosing(await http.send(request, stream=True)) as response:
                    if response.next_request is None:
                        return await self._import_response(response, journal)
                scheme, request = request.url.scheme, response.next_request
                if request.url.scheme not in (scheme, "https") or not is_safe_url(str(request.url)):
                    raise _DownloadError("the server redirected to a non-TLS URL")
        raise _DownloadError(f"too many redirects (limit {MAX_REDIRECTS})")

    async def _import_response(self, response: httpx.Response, journal: Journal) -> None:
        if response.status_code == httpx.codes.NOT_MODIFIED and self._conditional_headers:
            return
        if response.status_code != httpx.codes.OK:
            raise _DownloadError(f"the server returned HTTP {response.status_code}")
        source, hasher = self._settings.name, hashlib.sha256()

        async def read_chunks() -> AsyncIterator[bytes]:
            async for chunk in response.aiter_raw():
                hasher.update(chunk)
                yield chunk

        async with self._feeds.spool(f"source-{source}", read_chunks()) as path:
            previous_feeds = self._feeds.current
            reply = await self._feeds.import_file(path)
        record = audit_pb2.AuditRecord(
            action="advisories.imported",
            outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
            **build_audit_fields(hasher.hexdigest(), reply, previous_feeds, self._feeds.current),
        )
        record.message = f"{self._name}: {record.message}"
        await journal.submit(lambda proposal: _audit(proposal, record))
        _log.info("imported advisories", extra={"source": source, "changed": reply.changed_count})
        for unreadable in reply.unreadable[:MAX_LOGGED_RECORDS]:
            fields = {"source": source, "path": unreadable.file, "error": unreadable.reason}
            _log.warning("skipped unreadable advisory", extra=fields)
        if reply.partial_ecosystems:
            raise _DownloadError(
                f"the archive has too few {', '.join(reply.partial_ecosystems)} advisories to be a complete feed; "
                "if it is complete, import it once with `souverixctl create advisories FILE --complete`"
            )
        headers = ((name.lower(), value) for name, value in response.headers.raw)
        self._conditional_headers = {
            _CONDITIONAL_HEADERS[header]: value for header, value in headers if header in _CONDITIONAL_HEADERS
        }


def _audit(proposal: Proposal, record: audit_pb2.AuditRecord) -> None:
    record.principal = f"controller:{proposal.identity.controller}"
    write_audit(proposal, record, domain=proposal.identity.domain)
