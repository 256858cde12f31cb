"""A registry HTTP client with TLS, proxies, redirects and authentication. Responses have size and time limits."""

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
from souverix.cli.images.credentials import RegistryCredentials, find_credentials, tls_context
from souverix.cli.images.source import Chunks, join_chunks
from souverix.client.errors import BadInput, ClientError
from souverix.dial.proxies import httpx_options, parse_ip

#: Connect and read timeout.
TIMEOUT_S = 60.0

#: Responses with a lower average rate are aborted. A 32 kbit/s link is four times as fast.
MIN_BYTES_PER_S = 1000

#: Registries typically serve blobs from object storage, after one or two redirects.
MAX_REDIRECTS = 5

#: Maximum size of a token or error response.
MAX_REPLY_BYTES = 64 * 1024

_CHALLENGE_PARAMETER_PATTERN = re.compile(r'(\w+)=(?:"([^"]*)"|([^\s,]*))')
_TOKEN = re.compile(r"[!-~]+")


class RegistryUnavailable(ClientError):
    """A registry is unreachable or has stopped responding. The operation can be retried."""

    exit_code = ExitCode.UNAVAILABLE


class RegistryClient:
    """Reads from one repository. Methods raise BadInput, FilesUnusable, InvalidImage and RegistryUnavailable.

    The client authenticates when challenged, using Basic authentication or a bearer token (Distribution's Token
    Authentication Specification). Credentials are never sent to another server after a redirect.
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
        """Requests a path in the repository and yields the unread response, whatever its status. Raises ClientError."""
        try:
            with ExitStack() as responses:
                response = responses.enter_context(closing(self._get(path, headers)))
                is_registry_origin = _origin(response.url) == _origin(self._url)
                if response.status_code == HTTPStatus.UNAUTHORIZED and is_registry_origin and self._log_in(response):
                    response = responses.enter_context(closing(self._get(path, headers)))
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError, OverflowError) as error:
            raise self._translate_error(error) from error

    def iter_body(self, response: httpx.Response) -> Chunks:
        """Yields the raw response body, without decompressing it. Raises RegistryUnavailable."""
        deadline_s = time.monotonic() + TIMEOUT_S
        for chunk in response.iter_raw():
            deadline_s += len(chunk) / MIN_BYTES_PER_S
            if time.monotonic() > deadline_s:
                raise RegistryUnavailable(
                    f"download from {self._host} is too slow (less than {MIN_BYTES_PER_S} bytes per second)"
                )
            yield chunk

    def error_from_response(self, response: httpx.Response, description: str) -> ClientError:
        """Converts an unsuccessful response to an error. `description` identifies the requested object."""
        status = response.status_code
        match self._read_json(response):
            case {"errors": [{"message": str(message)}, *_]}:
                reason = f"{status}, {message[:200]}"
            case _:
                reason = str(status)
        text = f"failed to fetch {description} from {self._host}/{self._repository} ({reason})"
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            auth_status = f"using the credentials for {self._login.user}" if self._login else "no credentials found"
            return BadInput(f"{text}; {auth_status}", f"check the image name, and log in: podman login {self._host}")
        if status == HTTPStatus.TOO_MANY_REQUESTS or response.is_server_error:
            return RegistryUnavailable(text, "rerun the command later to resume")
        return BadInput(text)

    @cached_property
    def _login(self) -> RegistryCredentials | None:
        return find_credentials(self._host, self._repository, self._auth_file)

    def _get(self, path: str, headers: Mapping[str, str]) -> httpx.Response:
        """Sends a GET request, falling back to plain HTTP if a registry on localhost does not support TLS."""
        try:
            return self._send(self._url.join(path), headers, self._url, self._authorization)
        except httpx.ConnectError as error:
            if not (self._url.scheme == "https" and _is_plaintext_response(error) and _is_loopback(self._url)):
                raise
        self._url = self._url.copy_with(scheme="http")
        return self._get(path, headers)

    def _send(
        self,
        url: httpx.URL,
        headers: Mapping[str, str],
        auth_url: httpx.URL,
        authorization: str,
        form: Mapping[str, str] | None = None,
    ) -> httpx.Response:
        """Sends a request and follows redirects.

        `authorization` is sent only to the origin of `auth_url`, and `form` only with the first request.
        """
        for _ in range(MAX_REDIRECTS + 1):
            if url.scheme not in ("https", self._url.scheme):
                raise BadInput(f"{self._host} redirected to a non-TLS URL on {url.host[:100]}")
            sends_credentials = authorization and _origin(url) == _origin(auth_url)
            request = httpx.Request(
                "POST" if form else "GET",
                url,
                data=form,
                headers={
                    "User-Agent": "souverixctl",
                    "Accept-Encoding": "identity",
                    **headers,
                    **({"Authorization": authorization} if sends_credentials else {}),
                },
                extensions={"timeout": httpx.Timeout(TIMEOUT_S).as_dict()},
            )
            response = self._get_client(url).send(request, stream=True)
            if not response.has_redirect_location:
                return response
            response.close()
            url, form = url.join(response.headers["Location"]), None
        raise BadInput(f"too many redirects from {self._host} (limit {MAX_REDIRECTS})")

    def _get_client(self, url: httpx.URL) -> httpx.Client:
        """Returns the HTTP client for a URL's origin. Origins have separate clients because proxies may differ."""
        if _origin(url) not in self._clients:
            proxy_options = {"trust_env": False} if _is_loopback(url) else httpx_options(str(url), os.environ)
            self._clients[_origin(url)] = httpx.Client(verify=self._tls, **proxy_options)
        return self._clients[_origin(url)]

    def _log_in(self, response: httpx.Response) -> bool:
        """Handles an authentication challenge. Returns whether there are new credentials to retry with."""
        challenges = response.headers.get_list("WWW-Authenticate")
        challenges_by_scheme = {challenge.partition(" ")[0].lower(): challenge for challenge in challenges}
        previous_authorization = self._authorization
        if "bearer" in challenges_by_scheme:
            matches = _CHALLENGE_PARAMETER_PATTERN.findall(challenges_by_scheme["bearer"])
            parameters = {
                name.lower(): quoted_value or unquoted_value for name, quoted_value, unquoted_value in matches
            }
            self._authorization = f"Bearer {self._fetch_token(parameters)}"
        elif "basic" in challenges_by_scheme and self._login:
            self._authorization = self._login.basic_auth_header
        return self._authorization != previous_authorization

    def _fetch_token(self, challenge: Mapping[str, str]) -> str:
        realm, credentials = httpx.URL(challenge.get("realm", "")), self._login
        if not realm.host:
            raise BadInput(f"{self._host} requires a token, but its challenge does not specify a token server")
        parameters = {"service": challenge.get("service", ""), "scope": f"repository:{self._repository}:pull"}
        if credentials and credentials.is_token:
            grant = {"grant_type": "refresh_token", "refresh_token": credentials.secret, "client_id": "souverixctl"}
            response = self._send(realm, {}, realm, "", parameters | grant)
        else:
            response = self._send(
                realm.copy_merge_params(parameters), {}, realm, credentials.basic_auth_header if credentials else ""
            )
        with closing(response):
            if not response.is_success:
                raise self.error_from_response(response, "a pull token")
            reply = self._read_json(response)
        token = reply.get("token") or reply.get("access_token") if isinstance(reply, dict) else None
        if not (isinstance(token, str) and _TOKEN.fullmatch(token)):
            raise BadInput(f"token server {realm.host} returned no valid token for {self._host}")
        return token

    def _read_json(self, response: httpx.Response) -> Any:
        """Parses a JSON response body. Returns None if the body is too large or invalid."""
        try:
            return json.loads(join_chunks(self.iter_body(response), MAX_REPLY_BYTES, "the response"))
        except ValueError, RecursionError:
            return None

    def _translate_error(self, error: Exception) -> ClientError:
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            return BadInput(
                f"failed to verify the TLS certificate of {self._host}: {error}",
                "specify the registry's CA certificate with --registry-ca",
            )
        if _is_plaintext_response(error):
            return BadInput(f"{self._host} does not support TLS", "add --plain-http to connect without TLS")
        return RegistryUnavailable(
            f"failed to read from {self._host}: {str(error)[:200] or type(error).__name__}",
            "check the address and https_proxy, then rerun the command to resume",
        )


def _origin(url: httpx.URL) -> tuple[str, bytes]:
    return url.scheme, url.netloc


def _is_loopback(url: httpx.URL) -> bool:
    address = parse_ip(url.host)
    return address.is_loopback if address else url.host == "localhost"


def _is_plaintext_response(error: BaseException | None) -> bool:
    """Returns whether an error indicates that the server sent a non-TLS response to the handshake."""
    while error is not None and not isinstance(error, ssl.SSLError):
        error = error.__cause__ or error.__context__
    reasons = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
    return getattr(error, "reason", "") in reasons
