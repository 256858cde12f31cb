"""`make demo`: a federation of real processes on this machine, to look at and to try commands with."""
