"""Lists, gets and watches the events in this controller's log."""
