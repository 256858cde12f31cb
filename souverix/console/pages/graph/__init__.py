"""The fleet state graph: what it holds, where that is drawn, and its page."""
