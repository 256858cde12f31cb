"""A small web server, the program that the tour updates. It is packed into an archive, and needs only Python.

`greeter.py serve FILE` greets with the version beside it, and with the words in a configuration file. `greeter.py check
FILE` fails unless it does.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import urlopen

VERSION = Path(__file__).with_name("VERSION").read_text().strip()


def serve(port: int, words: str) -> None:
    """Answers every request with the same text."""

    class Greeting(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"{words} from version {VERSION}".encode())

    HTTPServer(("127.0.0.1", port), Greeting).serve_forever()


def check(port: int) -> None:
    """Fails unless this version answers."""
    with urlopen(f"http://127.0.0.1:{port}", timeout=2) as reply:
        text = reply.read().decode()
    if not text.endswith(f"version {VERSION}"):
        sys.exit(f"another version answers: {text}")


if __name__ == "__main__":
    verb, file = sys.argv[1:]
    config = json.loads(Path(file).read_text())
    if verb == "serve":
        serve(int(config["port"]), config["words"])
    else:
        check(int(config["port"]))
