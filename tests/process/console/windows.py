"""Opens a console in a real browser."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Page, Route, expect

from tools.lab.waiting import DEADLINE_S

# Otherwise it waits five seconds, whatever the page's timeout is.
expect.set_options(timeout=DEADLINE_S * 1000)

#: Returns a page's accessibility violations. Transferring axe's full report from the browser would be slow.
BARRIERS = """async () => {
  const {violations} = await axe.run({resultTypes: ["violations"]});
  const found = violations.map((each) => `${each.help}: ${each.nodes[0].html}`);
  return document.documentElement.scrollWidth > innerWidth ? [...found, "wider than the screen"] : found;
}"""


@contextmanager
def open_console_page(
    browser: Browser, address: str, *, scripts: bool = True, serve: Callable[[Route], None] | None = None
) -> Iterator[Page]:
    """Opens the console in a page. Browser errors and requests to other origins fail the test.

    If `serve` is given, it answers all requests instead of the network.
    """
    home = address.partition("?")[0]
    complaints: list[str] = []
    with browser.new_context(base_url=home, java_script_enabled=scripts) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        if serve:
            context.route("**/*", serve)
        page = context.new_page()
        page.on("console", lambda message: complaints.append(f"{page.url}: {message.text}"))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("request", lambda request: _check_host(request.url, home, complaints))
        page.goto(address)
        yield page
    assert not complaints, complaints


def _check_host(url: str, home: str, complaints: list[str]) -> None:
    if not url.startswith(home):
        complaints.append(f"request to {url}")
