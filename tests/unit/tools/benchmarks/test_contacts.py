from tools.benchmarks.contacts import Contact, summarize

MISSED = Contact(0, None)


def test_missed_contacts_count_and_the_slowest_backlog_is_reported() -> None:
    trickle = [Contact(1, 3.0), MISSED, Contact(2, 4.0), Contact(1, None)]
    report = summarize(trickle, [[Contact(15, 5.0)] * 2, [Contact(15, 5.0), MISSED, Contact(15, 5.0)]])
    assert (report["value"], report["contacts"], report["first_event_s"]) == (3, 4, 3.5)
    assert (report["contacts_per_backlog"], report["incomplete_backlogs"]) == (3, 0)
    assert (report["delivering_backlog_contacts"], report["backlog_contacts"]) == (4, 5)


def test_incomplete_backlog_is_extrapolated() -> None:
    report = summarize([MISSED], [[Contact(7, 5.0), MISSED]])
    assert (report["contacts_per_backlog"], report["incomplete_backlogs"]) == (9, 1)


def test_figures_are_omitted_if_nothing_arrives() -> None:
    report = summarize([MISSED], [[MISSED], [Contact(30, 5.0)]])
    assert report["value"] == 0
    assert not {"first_event_s", "contacts_per_backlog"} & report.keys()
