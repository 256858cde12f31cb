"""The tour (`make tour`): a federation of real processes on this machine, and a story with it in steps."""
