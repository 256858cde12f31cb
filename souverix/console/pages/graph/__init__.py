"""The fleet state graph: its data model, layout and page."""
