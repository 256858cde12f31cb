"""The entry point of `souverixctl`.

Start-up is most of a typical command's cost, so this module imports almost nothing until it knows what is needed.
"""

import gc
import sys

from souverix.cli.command_index import complete_command_name
lazy from souverix.cli.invocation import run_process

#: The number of objects that may be allocated before the first garbage collection. Imports create about half as many.
FIRST_COLLECTION_OBJECTS = 100_000


def postpone_garbage_collection() -> None:
    """Skips the collections during imports, which free almost nothing. A long-running command collects as usual."""
    thresholds = gc.get_threshold()

    def restore_thresholds(*_: object) -> None:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(restore_thresholds)

    gc.callbacks.append(restore_thresholds)
    gc.set_threshold(FIRST_COLLECTION_OBJECTS)


def main() -> None:
    """Runs `souverixctl` and exits the process."""
    if complete_command_name():
        return
    postpone_garbage_collection()
    exit_code = run_process()
    # Spare the interpreter from collecting every module at exit. It still runs exit handlers and flushes the streams.
    gc.freeze()
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
