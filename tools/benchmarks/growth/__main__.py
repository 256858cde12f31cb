"""The command line of the growth benchmark. Each parameter of a part's `measure` function is an option."""

import argparse
import inspect
import sys
from collections.abc import Sequence

from tools.benchmarks.growth.parts import DEFAULT_PARTS, PARTS, run
from tools.benchmarks.report import to_json_line


def main(arguments: Sequence[str]) -> int:
    """Prints the report as one line of JSON. Returns 1 if a part could not finish, and 0 otherwise."""
    parser = argparse.ArgumentParser(prog="python -m tools.benchmarks.growth")
    subparsers = parser.add_subparsers(dest="part", help=f"default: {', '.join(DEFAULT_PARTS)}")
    for part, measure in PARTS.items():
        description = inspect.getmodule(measure).__doc__ or ""
        summary = description.partition("\n")[0]
        subparser = subparsers.add_parser(part, help=summary, description=description)
        for name, parameter in inspect.signature(measure).parameters.items():
            default = parameter.default
            is_list = isinstance(default, tuple)
            subparser.add_argument(
                f"--{name.replace('_', '-')}",
                type=type(default[0] if is_list else default),
                nargs="+" if is_list else None,
                default=default,
                help="default: %(default)s",
            )
    options = vars(parser.parse_args(arguments))
    part = options.pop("part")
    result = run([part], **options) if part else run()
    print(to_json_line(result), flush=True)
    return 1 if result["failures"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
