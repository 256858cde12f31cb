"""HTTP to a registry: TLS, proxies, redirects and logins. Each answer is limited in size and time."""

from __future__ import annotations

import json
import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from http import HTTPStatus
from pathlib import Path
from typing import Any

import httpx

from souverix.cli.exit_codes import ExitCode
from souverix.cli.images.credentials import Login, find_login, tls_context
from souverix.cli.images.source import Chunks, joined
from souverix.client.errors import BadInput, ClientError
from souverix.dial.proxies import httpx_options, ip_of

#: Longest wait for a connection or for the next bytes.
TIMEOUT_S = 60.0

#: An answer that is slower on average is given up. A link of 32 kbit/s is four times as fast.
MIN_BYTES_PER_S = 1000

#: Registries send their blobs from object stores, with one or two redirects.
MAX_REDIRECTS = 5

#: Largest token or error message.
MAX_REPLY_BYTES = 64 * 1024

_PARAMETER = re.compile(r'(\w+)=(?:"([^"]*)"|([^\s,]*))')
_TOKEN = re.compile(r"[!-~]+")


class RegistryUnavailable(ClientError):
    """A registry cannot be reached, or has stopped answering. Trying again may help."""

    exit_code = ExitCode.UNAVAILABLE


class RegistryClient:
    """Reads from one repository. Its methods raise BadInput, FilesUnusable, InvalidImage and RegistryUnavailable.

    It logs in when the registry asks for that, with a password or with a token that it gets for the password
    (Distribution's Token Authentication Specification). A login never follows a redirect to another server.
    """

    def __init__(
        self,
        host: str,
        repository: str,
        *,
        plain_http: bool = False,
        ca_file: Path | None = None,
        auth_file: Path | None = None,
    ) -> None:
        self._host, self._repository, self._auth_file = host, repository, auth_file
        self._url = httpx.URL(f"{'http' if plain_http else 'https'}://{host}/v2/{repository}/")
        self._tls = tls_context(host, ca_file)
        self._authorization = ""
        self._clients: dict[tuple[str, bytes], httpx.Client] = {}

    def close(self) -> None:
        """Closes all connections."""
        for client in self._clients.values():
            client.close()

    @contextmanager
    def get(self, path: str, headers: Mapping[str, str]) -> Iterator[httpx.Response]:
        """Returns the answer for a path in the repository, with any status, for `body` to read. Raises ClientError."""
        try:
            with ExitStack() as responses:
                response = responses.enter_context(closing(self._get(path, headers)))
                is_own = _origin(response.url) == _origin(self._url)
                if (
                    response.status_code == HTTPStatus.UNAUTHORIZED
                    and is_own
                    and self._log_in(response)
                ):
                    response = responses.enter_context(closing(self._get(path, headers)))
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError, OverflowError) as error:
            raise self._explained(error) from error

    def body(self, response: httpx.Response) -> Chunks:
        """Yields the content of an answer as it was sent, not decompressed. Raises RegistryUnavailable."""
        deadline_s = time.monotonic() + TIMEOUT_S
        for chunk in response.iter_raw():
            deadline_s += len(chunk) / MIN_BYTES_PER_S
            if time.monotonic() > deadline_s:
                raise RegistryUnavailable(
                    f"{self._host} sends less than {MIN_BYTES_PER_S} bytes a second"
                )
            yield chunk

    def refusal(self, response: httpx.Response, what: str) -> ClientError:
        """Returns the error for an answer that is no success."""
        status = response.status_code
        match self._json(response):
            case {"errors": [{"message": str(message)}, *_]}:
                reason = f"{status}, {message[:200]}"
            case _:
                reason = str(status)
        text = f"{self._host} does not give {what} of {self._repository} ({reason})"
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            who = f"the login of {self._login.user}" if self._login else "no login"
            return BadInput(
                f"{text}; {who} was found", f"check the name, and log in: podman login {self._host}"
            )
        if status == HTTPStatus.TOO_MANY_REQUESTS or response.is_server_error:
            return RegistryUnavailable(text, "run the command again later: it continues")
        return BadInput(text)

    @cached_property
    def _login(self) -> Login | None:
        return find_login(self._host, self._repository, self._auth_file)

    def _get(self, path: str, headers: Mapping[str, str]) -> httpx.Response:
        try:
            return self._send(self._url.join(path), headers, self._url, self._authorization)
        except httpx.ConnectError as error:
            if not (self._url.scheme == "https" and _lacks_tls(error) and _is_loopback(self._url)):
                raise
        self._url = self._url.copy_with(scheme="http")
        return self._get(path, headers)

    def _send(
        self,
        url: httpx.URL,
        headers: Mapping[str, str],
        owner: httpx.URL,
        authorization: str,
        form: Mapping[str, str] | None = None,
    ) -> httpx.Response:
        """Follows redirects. Only the server of `owner` gets `authorization`, and only the first gets `form`."""
        for _ in range(MAX_REDIRECTS + 1):
            if url.scheme not in ("https", self._url.scheme):
                raise BadInput(f"{self._host} refers to {url.host[:100]} without TLS")
            is_owner = authorization and _origin(url) == _origin(owner)
            request = httpx.Request(
                "POST" if form else "GET",
                url,
                data=form,
                headers={
                    "User-Agent": "souverixctl",
                    "Accept-Encoding": "identity",
                    **headers,
                    **({"Authorization": authorization} if is_owner else {}),
                },
                extensions={"timeout": httpx.Timeout(TIMEOUT_S).as_dict()},
            )
            response = self._client(url).send(request, stream=True)
            if not response.has_redirect_location:
                return response
            response.close()
            url, form = url.join(response.headers["Location"]), None
        raise BadInput(f"{self._host} redirects more than {MAX_REDIRECTS} times")

    def _client(self, url: httpx.URL) -> httpx.Client:
        """Each server has its own client, because each may have another proxy."""
        if _origin(url) not in self._clients:
            proxy = (
                {"trust_env": False} if _is_loopback(url) else httpx_options(str(url), os.environ)
            )
            self._clients[_origin(url)] = httpx.Client(verify=self._tls, **proxy)
        return self._clients[_origin(url)]

    def _log_in(self, response: httpx.Response) -> bool:
        """Answers the challenge of a refusal. Returns whether there is something new to try."""
        challenges = response.headers.get_list("WWW-Authenticate")
        schemes = {each.partition(" ")[0].lower(): each for each in challenges}
        before = self._authorization
        if "bearer" in schemes:
            found = _PARAMETER.findall(schemes["bearer"])
            parameters = {name.lower(): quoted or bare for name, quoted, bare in found}
            self._authorization = f"Bearer {self._token(parameters)}"
        elif "basic" in schemes and self._login:
            self._authorization = self._login.basic
        return self._authorization != before

    def _token(self, challenge: Mapping[str, str]) -> str:
        realm, login = httpx.URL(challenge.get("realm", "")), self._login
        if not realm.host:
            raise BadInput(f"{self._host} asks for a token, but names no server that issues it")
        asked = {
            "service": challenge.get("service", ""),
            "scope": f"repository:{self._repository}:pull",
        }
        if login and login.is_token:
            grant = {
                "grant_type": "refresh_token",
                "refresh_token": login.secret,
                "client_id": "souverixctl",
            }
            response = self._send(realm, {}, realm, "", asked | grant)
        else:
            response = self._send(
                realm.copy_merge_params(asked), {}, realm, login.basic if login else ""
            )
        with closing(response):
            if not response.is_success:
                raise self.refusal(response, "a token for the images")
            reply = self._json(response)
        token = reply.get("token") or reply.get("access_token") if isinstance(reply, dict) else None
        if not (isinstance(token, str) and _TOKEN.fullmatch(token)):
            raise BadInput(
                f"{realm.host} issues the tokens of {self._host}, but its answer has none"
            )
        return token

    def _json(self, response: httpx.Response) -> Any:
        """Returns None for what is too large or not JSON."""
        try:
            return json.loads(joined(self.body(response), MAX_REPLY_BYTES, "the answer"))
        except (ValueError, RecursionError):
            return None

    def _explained(self, error: Exception) -> ClientError:
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            return BadInput(
                f"the certificate of {self._host} is not trusted: {error}",
                "give the certificate of its authority with --registry-ca",
            )
        if _lacks_tls(error):
            return BadInput(
                f"{self._host} does not speak TLS", "if that is intended, add --plain-http"
            )
        return RegistryUnavailable(
            f"failed to read from {self._host}: {str(error)[:200] or type(error).__name__}",
            "check the address and https_proxy, and run the command again: it continues",
        )


def _origin(url: httpx.URL) -> tuple[str, bytes]:
    return url.scheme, url.netloc


def _is_loopback(url: httpx.URL) -> bool:
    address = ip_of(url.host)
    return address.is_loopback if address else url.host == "localhost"


def _lacks_tls(error: BaseException | None) -> bool:
    """Returns whether a server answered a handshake with something that is not TLS."""
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    reasons = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
    return getattr(error, "reason", "") in reasons
