"""Charts as SVG. Styles and colours come from the style sheet, so that they fit both themes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime

from markupsafe import Markup, escape

from souverix.console.display import MODES, format_percent
from souverix.v1.domain_pb2 import ModeCount

#: Width of each chart in its own units. The browser scales it.
WIDTH = 1000

#: Height of a chart over time.
HEIGHT = 100

#: Least width of a part, so that a few of many are seen.
MIN_WIDTH = 4


def mode_bar(counts: Iterable[ModeCount]) -> Markup:
    """Draws the nodes by connectivity mode as one bar. Its label has the numbers."""
    by_mode: dict[int, int] = {each.mode: each.node_count for each in counts if each.node_count}
    shown = [(mode, by_mode[mode]) for mode in MODES if mode in by_mode]
    total = sum(by_mode.values())
    text = ", ".join(f"{MODES[mode].label} {format_percent(count, total)}" for mode, count in shown)
    return _bar([(_style(mode), count) for mode, count in shown], text or "no nodes")


def progress(done: int, failed: int, busy: int, total: int) -> Markup:
    """Draws how many nodes are updated, how many failed, and how many are being updated."""
    left = total - done - failed - busy
    parts = [("done", done), ("failed", failed), ("arrived", busy), ("left", left)]
    return _bar(parts, f"{done} of {total} updated, {failed} failed")


def replay(applied: int, arrived: int, total: int) -> Markup:
    """Draws how much of a node's backlog has taken effect, and how much has only arrived."""
    waiting = max(0, arrived - applied)
    left = max(0, total - applied - waiting)
    parts = [("done", applied), ("arrived", waiting), ("left", left)]
    return _bar(parts, f"{applied} of {total} reports are in effect, {waiting} more have arrived")


def share(part: int, whole: int) -> Markup:
    """Draws a number beside another one, such as the largest of a table. The number itself stands in the table."""
    return _bar([("arrived", part), ("left", whole - part)], f"{part}")


def trend(
    parts: Sequence[tuple[datetime, datetime, int | None]],
    scales: Iterable[int],
    format_value: Callable[[int], str],
    usual: int,
) -> Markup:
    """Draws a value over time as columns: begin, end and value of each. A time without a value is a grey area.

    The upper end of the chart is the first of `scales` that fits. `format_value` formats values. A line marks the value
    `usual` if it is not 0.
    """
    most = max((value for _, _, value in parts if value is not None), default=0)
    top = next((scale for scale in scales if scale >= most), most)
    begin = parts[0][0]
    whole_s = (parts[-1][1] - begin).total_seconds()
    drawn = []
    for start, end, value in parts:
        height = HEIGHT if value is None else HEIGHT * value / top
        text = "not known" if value is None else format_value(value)
        drawn.append(
            Markup(
                '<rect class="{}" x="{:.1f}" y="{:.1f}" width="{:.1f}" height="{:.1f}"><title>{}</title></rect>'
            ).format(
                "left" if value is None else "done",
                WIDTH * (start - begin).total_seconds() / whole_s,
                HEIGHT - height,
                WIDTH * (end - start).total_seconds() / whole_s,
                height,
                f"{start:%d %b %H:%M} to {end:%d %b %H:%M} UTC: {text}",
            )
        )
    if 0 < usual <= top:
        drawn.append(
            Markup('<line class="usual" x1="0" x2="{0}" y1="{1:.1f}" y2="{1:.1f}"/>').format(
                WIDTH, HEIGHT - HEIGHT * usual / top
            )
        )
    return Markup(
        '<div class="trend verbatim"><span>{}</span><svg viewBox="0 0 {} {}" preserveAspectRatio="none" role="img"'
        ' aria-label="{}">{}</svg><span>0</span></div>'
    ).format(
        format_value(top), WIDTH, HEIGHT, f"at most {format_value(most)}", Markup("").join(drawn)
    )


def _bar(parts: Sequence[tuple[str, float]], label: str) -> Markup:
    """Draws parts side by side: the style and the size of each."""
    total = sum(size for _, size in parts) or 1
    wanted = [max(MIN_WIDTH, WIDTH * size / total) if size else 0.0 for _, size in parts]
    scale = WIDTH / (sum(wanted) or WIDTH)
    # `Markup.format` is too slow for a page with hundreds of bars.
    drawn, at = "", 0.0
    for (style, _), width in zip(parts, wanted, strict=True):
        drawn += (
            f'<rect class="{style}" x="{at * scale:.1f}" width="{width * scale:.1f}" height="24"/>'
        )
        at += width
    return Markup(  # noqa: S704 - Only the label is not ours, and it is escaped.
        f'<svg class="bar" viewBox="0 0 {WIDTH} 24" preserveAspectRatio="none" role="img"'
        f' aria-label="{escape(label)}">{drawn}</svg>'
    )


def _style(mode: int) -> str:
    return f"mode-{MODES[mode].label.replace(' ', '-')}"
