"""Tests row lookup by node ID."""

from controller.readmodel.ids import IdIndex


def test_rows_can_be_looked_up_in_bulk() -> None:
    ids = IdIndex()
    rows = {node_id: ids.add(node_id) for node_id in ("n2", "n10", "n1")}
    asked = ["n1", "n10", "absent", "n2", "n2-with-a-longer-id-than-all-others"]
    assert ids.find_rows(asked).tolist() == [rows["n1"], rows["n10"], rows["n2"]]
    assert ids.find_rows([]).tolist() == []
    assert IdIndex().find_rows(asked).tolist() == []
