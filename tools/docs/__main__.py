"""Builds the site into build/docs/site: `make docs`. A broken link fails the build."""

import shutil
import subprocess
import sys

from tools.browser_files import fetch
from tools.docs.pages import write_pages
from tools.docs.sources import DOCS, ROOT

BUILD = ROOT / "build" / "docs"

#: Scripts that the theme would load from the internet: npm package -> path in the package -> name in the site.
SCRIPTS = {
    "mermaid@13.0.0": {"dist/mermaid.min.js": "mermaid.min.js", "LICENSE": "mermaid.LICENSE"},
    "iframe-worker@1.0.4": {"shim/index.js": "iframe-worker.js", "LICENSE": "iframe-worker.LICENSE"},
}


def main() -> int:
    """Builds the site. Returns the exit code."""
    if shutil.which("npm") is None:
        sys.exit("docs: npm is required to download Mermaid, which renders the diagrams")
    shutil.rmtree(BUILD, ignore_errors=True)
    write_pages(BUILD / "pages")
    fetch(SCRIPTS, BUILD / "pages" / "vendor")
    # Zensical reads and writes only below the directory of its configuration.
    shutil.copy(DOCS / "mkdocs.yml", BUILD)
    shutil.copytree(DOCS / "theme", BUILD / "theme")
    built = subprocess.run([sys.executable, "-P", "-m", "zensical", "build", "--strict"], cwd=BUILD, check=False)
    if built.returncode == 0:
        print(f"Open {(BUILD / 'site' / 'index.html').as_uri()}")
    return built.returncode


if __name__ == "__main__":
    sys.exit(main())
