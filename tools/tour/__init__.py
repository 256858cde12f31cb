"""`make tour`: a scripted walkthrough of a federation of real processes on this machine."""
