"""The fleet state graph on each domain's overview.

The controller decides which domains are listed and which are grouped, so the console's work does not grow with the
fleet. The graph is rendered as nested HTML lists and laid out by `graph.css`, so it adapts to any screen width and
works without JavaScript.

- `state` reads the view's state from the URL, and `view` fetches the data for it.
- `tree` arranges the vertices, `links` describes the sync links, and `flows` routes the declared relationships.
- `colours` counts each vertex's nodes for the selected colouring.
"""
