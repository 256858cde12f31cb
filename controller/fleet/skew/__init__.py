"""Version skew: the build of each controller, and the data that older builds do not understand."""
