"""SVG charts. Their colours come from the style sheet, so that they work in both themes."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime

from markupsafe import Markup, escape

from souverix.console.display import format_percent

#: Chart width in SVG units. The browser scales the chart to fit.
WIDTH = 1000

#: Height of a time series chart, in SVG units.
HEIGHT = 100

#: Minimum width of a bar segment, so that small fractions stay visible.
MIN_WIDTH = 4

#: The CSS class that mutes the colour of a last known state.
LAST_KNOWN = "muted"


def draw_share_bar(shares: Sequence[tuple[str, str, int]]) -> Markup:
    """Draws a stacked bar from (CSS class, label, node count) triples, with the percentages in its accessible label.

    A share that has the class `LAST_KNOWN` is hatched, with a pattern that the page must define.
    """
    total = sum(count for *_, count in shares)
    text = ", ".join(f"{label} {format_percent(count, total)}" for _, label, count in shares)
    return _draw_bar([(css_class, count) for css_class, _, count in shares], text or "no nodes")


def draw_progress_bar(done: int, failed: int, in_progress: int, total: int) -> Markup:
    """Draws a rollout progress bar.

    Args:
        done: The number of updated nodes.
        failed: The number of nodes whose update failed.
        in_progress: The number of nodes that are draining, updating or soaking.
        total: The number of all nodes, including those that have not started.
    """
    remaining_count = total - done - failed - in_progress
    segments = [("done", done), ("failed", failed), ("arrived", in_progress), ("left", remaining_count)]
    return _draw_bar(segments, f"{done} of {total} updated, {failed} failed")


def draw_fraction_bar(part: int, whole: int) -> Markup:
    """Draws a bar that is filled to the fraction `part / whole`."""
    return _draw_bar([("arrived", part), ("left", whole - part)], f"{part}")


def draw_time_series(
    periods: Sequence[tuple[datetime, datetime, int | None]],
    scales: Iterable[int],
    format_value: Callable[[int], str],
    baseline: int,
) -> Markup:
    """Draws a time series as a column chart.

    Args:
        periods: The start, end and value of each column. A period without a value is hatched.
        scales: Candidate maximums for the y-axis, in ascending order. The first that fits all values is used.
        format_value: Formats a value for labels and tooltips.
        baseline: The value at which to draw a dashed line, or 0 for no line.
    """
    peak = max((value for _, _, value in periods if value is not None), default=0)
    axis_max = next((scale for scale in scales if scale >= peak), peak)
    chart_start = periods[0][0]
    duration_s = (periods[-1][1] - chart_start).total_seconds()
    elements = []
    for start, end, value in periods:
        height = HEIGHT if value is None else HEIGHT * value / axis_max
        text = "no data" if value is None else format_value(value)
        elements.append(
            Markup(
                '<rect class="{}" x="{:.1f}" y="{:.1f}" width="{:.1f}" height="{:.1f}"><title>{}</title></rect>'
            ).format(
                "no-data" if value is None else "done",
                WIDTH * (start - chart_start).total_seconds() / duration_s,
                HEIGHT - height,
                WIDTH * (end - start).total_seconds() / duration_s,
                height,
                f"{start:%d %b %H:%M} to {end:%d %b %H:%M} UTC: {text}",
            )
        )
    if 0 < baseline <= axis_max:
        elements.append(
            Markup('<line class="usual" x1="0" x2="{0}" y1="{1:.1f}" y2="{1:.1f}"/>').format(
                WIDTH, HEIGHT - HEIGHT * baseline / axis_max
            )
        )
    return Markup(
        '<div class="trend verbatim"><span>{}</span><svg viewBox="0 0 {} {}" preserveAspectRatio="none" role="img"'
        ' aria-label="{}">{}</svg><span>0</span></div>'
    ).format(format_value(axis_max), WIDTH, HEIGHT, f"peak {format_value(peak)}", Markup("").join(elements))


def _draw_bar(segments: Sequence[tuple[str, float]], label: str) -> Markup:
    """Draws a stacked bar from (CSS class, size) pairs."""
    total = sum(size for _, size in segments) or 1
    widths = [max(MIN_WIDTH, WIDTH * size / total) if size else 0.0 for _, size in segments]
    # Percentages instead of a view box, which would distort the hatching.
    scale = 100 / (sum(widths) or WIDTH)
    # `Markup.format` is too slow for a page with hundreds of bars.
    rectangles, offset = "", 0.0
    for (style, _), width in zip(segments, widths, strict=True):
        for css_class in (style, "hatch") if LAST_KNOWN in style else (style,):
            rectangles += (
                f'<rect class="{css_class}" x="{offset * scale:.2f}%" width="{width * scale:.2f}%" height="100%"/>'
            )
        offset += width
    return Markup(  # noqa: S704 - The label is the only untrusted input, and it is escaped.
        f'<svg class="bar" role="img" aria-label="{escape(label)}">{rectangles}</svg>'
    )
