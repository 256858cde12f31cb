// Zooms and pans the graph. The zoom level is set on the root element so that it survives live updates, and the view is
// saved in session storage so that it survives navigation within the graph.
"use strict";
{
  const MIN_ZOOM = 0.1, MAX_ZOOM = 3, STEP = 1.25;
  // Initially, fit the graph to the available width, within limits that keep the text readable.
  const MIN_FIRST_ZOOM = 0.75, MAX_FIRST_ZOOM = 1.2;
  const PADDING_PX = 14, DRAG_PX = 5;
  const canvas = () => document.getElementById("canvas");
  const clamp = (value, min, max) => Math.min(Math.max(value, min), max);
  const share = (side, room) => (room - PADDING_PX) / canvas().firstElementChild.getAttribute(side);
  const view = JSON.parse(sessionStorage.getItem(location.pathname)) ?? {};
  let zoom, dragged = 0, spread = 0;

  function setZoom(value) {
    zoom = clamp(value, MIN_ZOOM, MAX_ZOOM);
    document.documentElement.style.setProperty("--graph-zoom", zoom);
  }

  // Zooms around the viewport point (x, y), which defaults to the centre of the canvas.
  function zoomBy(factor, x, y) {
    const frame = canvas().getBoundingClientRect(), picture = canvas().firstElementChild;
    x ??= frame.x + frame.width / 2;
    y ??= frame.y + frame.height / 2;
    const before = picture.getBoundingClientRect();
    setZoom(zoom * factor);
    view.zoom = zoom;
    const after = picture.getBoundingClientRect(), grown = after.width / before.width;
    canvas().scrollBy(after.x + (x - before.x) * grown - x, after.y + (y - before.y) * grown - y);
  }

  function press(key) {
    const height = parseFloat(getComputedStyle(canvas()).maxHeight);
    const all = Math.min(share("width", canvas().offsetWidth), share("height", height), MAX_FIRST_ZOOM);
    const factor = {"+": STEP, "=": STEP, "-": 1 / STEP, "0": all / zoom}[key];
    if (factor) zoomBy(factor);
  }

  // Delegate events to the document, because a live update can replace the canvas.
  function on(type, handle, selector = "#canvas") {
    document.addEventListener(type, (event) => { if (event.target.closest?.(selector)) handle(event); }, {passive: false});
  }

  on("click", ({target}) => press(target.dataset.zoom), "[data-zoom]");
  on("keydown", (event) => { if (!event.ctrlKey && !event.metaKey) press(event.key); });
  on("wheel", (event) => {
    if (!event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    zoomBy(clamp(1 - event.deltaY / 100, 1 / STEP, STEP), event.clientX, event.clientY);
  });
  on("pointerdown", () => { dragged = spread = 0; });
  on("dragstart", (event) => event.preventDefault());
  on("pointermove", (event) => {
    if (event.pointerType !== "mouse" || event.buttons !== 1) return;
    dragged += Math.hypot(event.movementX, event.movementY);
    canvas().scrollBy(-event.movementX, -event.movementY);
  });
  on("touchmove", (event) => {
    const [one, other] = event.touches;
    if (!other) return;
    if (event.cancelable) event.preventDefault();
    const now = Math.hypot(one.clientX - other.clientX, one.clientY - other.clientY);
    if (spread) zoomBy(now / spread, (one.clientX + other.clientX) / 2, (one.clientY + other.clientY) / 2);
    spread = now;
  });
  on("click", (event) => {
    if (event.detail && dragged > DRAG_PX) event.preventDefault();
    else view.focus = event.target.closest("a")?.id;
  });
  addEventListener("pagehide", () => {
    sessionStorage.setItem(location.pathname, JSON.stringify({...view, left: canvas()?.scrollLeft, top: canvas()?.scrollTop}));
  });

  setZoom(view.zoom ?? clamp(share("width", canvas().clientWidth), MIN_FIRST_ZOOM, MAX_FIRST_ZOOM));
  canvas().scrollTo(view);
  // Restore keyboard focus. Scroll only after expanding or collapsing, which can move the element out of view.
  document.getElementById(view.focus)?.focus({preventScroll: !view.focus.startsWith("fold/")});
  // Scroll to a vertex that was selected from a list or another page.
  const chosen = canvas().querySelector(".chosen .name")?.getBoundingClientRect(), frame = canvas().getBoundingClientRect();
  if (chosen && !view.focus) canvas().scrollBy(chosen.x - frame.x - frame.width / 3, chosen.y - frame.y - frame.height / 3);
  delete view.focus;
}
