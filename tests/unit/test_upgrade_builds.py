"""The upgrade test runs only before a release, so check here that a refactoring has not broken its edits."""

import ast

from tests.release.upgrade.builds import BUGS, edit_sources


def test_the_edits_of_the_next_release_fit_the_source() -> None:
    for path, source in edit_sources(BUGS).items():
        if path.endswith(".py"):
            ast.parse(source, path)
