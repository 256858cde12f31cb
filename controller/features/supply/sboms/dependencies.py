"""Reduces an SBOM's dependency graph to the libraries whose users are all known.

A vendor's statement that its program does not call a vulnerable library says nothing about the other programs in the
same image. For example, given the edges image -> proxy -> zlib and image -> proxy -> yaml <- image, the only dependent
of zlib is proxy. The yaml library is omitted, because an unidentified part of the image also uses it.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence


def find_dependents[Node: Hashable](
    instances: Sequence[tuple[str, Node]], edges: Iterable[tuple[str, str]]
) -> dict[Node, set[Node]]:
    """Maps each package to its direct dependents, omitting packages that may have other users.

    Args:
        instances: (reference, package) pairs. A package has several references if several programs contain a copy.
        edges: (dependent, dependency) pairs of references. References that are not in `instances` are unknown users.
    """
    counts = Counter(reference for reference, _ in instances)
    packages = {reference: package for reference, package in instances if reference and counts[reference] == 1}
    parents = defaultdict[str, set[str]](set)
    for parent, child in edges:
        if parent != child and child in packages:
            parents[child].add(parent)
    roots = set[Node]()
    dependents, dependencies = defaultdict[Node, set[Node]](set), defaultdict[Node, set[Node]](set)
    for reference, package in instances:
        if not parents[reference] or not parents[reference] <= packages.keys():
            roots.add(package)
            continue
        for parent in parents[reference]:
            dependents[package].add(packages[parent])
            dependencies[packages[parent]].add(package)
    # The users of a dependency cycle that no root leads to are unknown.
    return {package: dependents[package] for package in find_reachable(roots, dependencies.__getitem__) - roots}


def find_reachable[Node: Hashable](
    starts: Iterable[Node], get_neighbours: Callable[[Node], Iterable[Node]]
) -> set[Node]:
    """Returns `starts` and all graph nodes that can be reached from them."""
    reached, stack = set[Node](), list(starts)
    while stack:
        if (node := stack.pop()) not in reached:
            reached.add(node)
            stack.extend(get_neighbours(node))
    return reached
