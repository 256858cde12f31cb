"""A scripted registry, for features that the real test registry lacks and for misbehaviour."""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from souverix.cli.images.repository import Repository
from tests.support.builders.images import Blobs


class HttpResponse(NamedTuple):
    status: int = 200
    body: bytes | Iterable[bytes] = b""
    headers: Mapping[str, str] = {}


class Request(NamedTuple):
    target: str
    headers: Message
    body: bytes


class ScriptedRegistry(ThreadingHTTPServer):
    """Serves `blobs` in the repository `app`, unless `answers` has the path."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.blobs = Blobs()
        self.answers: dict[str, HttpResponse | Callable[[Request], HttpResponse]] = {}
        self.requests: list[Request] = []
        self.opened: list[Repository] = []

    def open(self, name: str, **options: Any) -> Repository:
        """Returns a source for HOST/REPOSITORY:TAG; without a host, in this registry."""
        reference = name if "/" in name else f"{self.address}/{name}"
        self.opened.append(Repository(reference, **{"plain_http": True, **options}))
        return self.opened[-1]

    def tag(self, name: str, digest: str) -> None:
        """Points a tag at a manifest."""
        self.answers[f"/v2/app/manifests/{name}"] = HttpResponse(body=self.blobs[digest])

    def answer(self, request: Request) -> HttpResponse:
        path = urlsplit(request.target).path
        self.requests.append(request)
        if answer := self.answers.get(path):
            return answer(request) if callable(answer) else answer
        data = None if "/referrers/" in path else self.blobs.get(path.rpartition("/")[2])
        return HttpResponse(404) if data is None else HttpResponse(body=data)


@contextlib.contextmanager
def scripted_registry() -> Iterator[ScriptedRegistry]:
    """Runs a registry in a thread."""
    with ScriptedRegistry() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield server
        finally:
            for repository in server.opened:
                repository.client.close()
            server.shutdown()
            thread.join()


class _Handler(BaseHTTPRequestHandler):
    server: ScriptedRegistry

    def do_GET(self) -> None:
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body, headers = self.server.answer(Request(self.path, self.headers, sent))
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            self.wfile.writelines([body] if isinstance(body, bytes) else body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any) -> None:
        """Logs nothing, because tests read `requests`."""
