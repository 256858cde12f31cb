"""`make demo`: a small federation of real processes on this machine, with sample data."""
