"""Imports archives from the URLs in the settings, on a schedule."""

from __future__ import annotations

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
from controller.features.advisories.feeds.archives import BadFile
from controller.features.advisories.feeds.auditing import audit_fields
from controller.features.advisories.feeds.live import LiveFeeds
from controller.fleet.audit.entries import write_audit
from controller.replica.journal import Journal
from federation.writes.proposal import Proposal
from souverix.dial.proxies import httpx_options
from souverix.settings.addresses import is_safe_url
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: Longest silence of a server, and longest download, in seconds: a gigabyte at 50 kB/s.
SILENCE_S: Final = 60.0
DOWNLOAD_S: Final = 6 * 3600.0

#: Seconds before the attempt after a failure. They double up to the interval: each attempt may be a whole download.
FIRST_RETRY_S = 60.0

#: Unreadable records of an archive that get a line in the log.
MAX_LOGGED: Final = 100

#: Mirrors and object stores need one or two.
MAX_REDIRECTS: Final = 5

_CONDITIONS: Final = {b"etag": b"If-None-Match", b"last-modified": b"If-Modified-Since"}


class _Refused(Exception):
    """The server has not sent the file."""


class ScheduledSource:
    """One URL. Messages name the source and not the URL, which may contain a token. Raises `ConfigError`."""

    def __init__(self, settings: AdvisorySourceSection, feeds: LiveFeeds) -> None:
        self._settings = settings
        self._feeds = feeds
        self._name = f"source {settings.name}"
        #: The headers that ask for the file only if it has changed since its last import.
        self._conditions: dict[bytes, bytes] = {}
        try:
            self._tls = ssl.create_default_context(cafile=settings.ca or None)
        except (OSError, ValueError) as error:
            raise ConfigError(f"the ca of advisory {self._name} cannot be used: {error}") from error

    async def run(self, journal: Journal) -> None:
        """Imports now, and then after each interval, until cancelled."""
        interval_s, retry_s = self._settings.interval_hours * 3600, 0.0
        try:
            while True:
                problem = await self.attempt(journal)
                self._feeds.note(self._name, problem)
                retry_s = min(2 * retry_s or FIRST_RETRY_S, interval_s) if problem else 0.0
                await asyncio.sleep(retry_s or interval_s)
        finally:
            self._feeds.note(self._name, "")  # It is the next leader's matter.

    async def attempt(self, journal: Journal) -> str:
        """Imports the file if it has changed. Returns why that failed, or an empty text."""
        try:
            await asyncio.wait_for(self._import(journal), DOWNLOAD_S)
        except (TimeoutError, httpx.TimeoutException):
            return "the server has not sent the file in time"
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            return f"the download failed: {str(error) or type(error).__name__:.200}"
        except (_Refused, BadFile, OSError) as error:
            return str(error)
        except (JournalError, LogError) as error:
            return f"the file is imported, but that is not audited yet: {error}"
        return ""

    async def _import(self, journal: Journal) -> None:
        url, headers = self._settings.url, {b"Accept-Encoding": b"identity", **self._conditions}
        proxy = httpx_options(url, os.environ)
        async with httpx.AsyncClient(verify=self._tls, timeout=SILENCE_S, **proxy) as http:
            request = http.build_request("GET", url, headers=headers)
            for _ in range(MAX_REDIRECTS + 1):
                async with aclosing(await http.send(request, stream=True)) as response:
                    if response.next_request is None:
                        return await self._take(response, journal)
                scheme, request = request.url.scheme, response.next_request
                if request.url.scheme not in (scheme, "https") or not is_safe_url(str(request.url)):
                    raise _Refused("the server redirects to an address without TLS")
        raise _Refused(f"the server redirects more than {MAX_REDIRECTS} times")

    async def _take(self, response: httpx.Response, journal: Journal) -> None:
        if response.status_code == httpx.codes.NOT_MODIFIED and self._conditions:
            return
        if response.status_code != httpx.codes.OK:
            raise _Refused(f"the server answers {response.status_code}")
        source, hasher = self._settings.name, hashlib.sha256()

        async def pieces() -> AsyncIterator[bytes]:
            async for piece in response.aiter_raw():
                hasher.update(piece)
                yield piece

        async with self._feeds.received(f"source-{source}", pieces()) as path:
            before = self._feeds.current
            reply = await self._feeds.import_file(path)
        record = audit_pb2.AuditRecord(
            action="advisories.imported",
            outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
            **audit_fields(hasher.hexdigest(), reply, before, self._feeds.current),
        )
        record.message = f"{self._name}: {record.message}"
        await journal.submit(lambda proposal: _audit(proposal, record))
        _log.info("imported advisories", extra={"source": source, "changed": reply.changed_count})
        for each in reply.unreadable[:MAX_LOGGED]:
            fields = {"source": source, "path": each.file, "error": each.reason}
            _log.warning("advisory is unreadable", extra=fields)
        if reply.partial_ecosystems:
            raise _Refused(
                f"the archive has much less of {', '.join(reply.partial_ecosystems)} than the one before; if it is "
                "whole, import it once with `souverixctl create advisories FILE --complete`"
            )
        headers = ((name.lower(), value) for name, value in response.headers.raw)
        self._conditions = {_CONDITIONS[n]: value for n, value in headers if n in _CONDITIONS}


def _audit(proposal: Proposal, record: audit_pb2.AuditRecord) -> None:
    record.principal = f"controller:{proposal.identity.controller}"
    write_audit(proposal, record, domain=proposal.identity.domain)
