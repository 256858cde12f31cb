"""The rules that a client's write of a fact must pass, whichever method makes it."""
