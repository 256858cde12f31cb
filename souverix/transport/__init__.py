"""What every link needs when it is far or thin: an estimate of its path, a send window, and fragments.

The package is sans-IO: times are arguments, in monotonic seconds.
"""
