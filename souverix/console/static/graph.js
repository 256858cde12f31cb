// Zooms and pans the graph. The zoom level is set on the root element so that it survives live updates, and the view is
// saved in session storage so that it survives navigation within the graph.
"use strict";
{
  const MIN_ZOOM = 0.1, MAX_ZOOM = 3, STEP = 1.25;
  // Initially, fit the graph to the available space, within limits that keep the text readable.
  const MIN_INITIAL_ZOOM = 0.75, MAX_INITIAL_ZOOM = 1.2;
  const PADDING_PX = 14, DRAG_PX = 5;
  const canvas = () => document.getElementById("canvas");
  const clamp = (value, min, max) => Math.min(Math.max(value, min), max);
  const zoomToFit = (side, available) => (available - PADDING_PX) / canvas().firstElementChild.getAttribute(side);
  const view = JSON.parse(sessionStorage.getItem(location.pathname)) ?? {};
  let zoom, dragDistance = 0, pinchDistance = 0;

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
    const after = picture.getBoundingClientRect(), scale = after.width / before.width;
    canvas().scrollBy(after.x + (x - before.x) * scale - x, after.y + (y - before.y) * scale - y);
  }

  function fitZoom() {
    const height = parseFloat(getComputedStyle(canvas()).maxHeight);
    return Math.min(zoomToFit("width", canvas().offsetWidth), zoomToFit("height", height), MAX_INITIAL_ZOOM);
  }

  function handleZoomKey(key) {
    const factor = {"+": STEP, "=": STEP, "-": 1 / STEP, "0": fitZoom() / zoom}[key];
    if (factor) zoomBy(factor);
  }

  // Delegate events to the document, because a live update can replace the canvas.
  function on(type, handle, selector = "#canvas") {
    document.addEventListener(type, (event) => { if (event.target.closest?.(selector)) handle(event); }, {passive: false});
  }

  on("click", ({target}) => handleZoomKey(target.dataset.zoom), "[data-zoom]");
  on("keydown", (event) => { if (!event.ctrlKey && !event.metaKey) handleZoomKey(event.key); });
  on("wheel", (event) => {
    if (!event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    zoomBy(clamp(1 - event.deltaY / 100, 1 / STEP, STEP), event.clientX, event.clientY);
  });
  on("pointerdown", () => { dragDistance = pinchDistance = 0; });
  on("dragstart", (event) => event.preventDefault());
  on("pointermove", (event) => {
    if (event.pointerType !== "mouse" || event.buttons !== 1) return;
    dragDistance += Math.hypot(event.movementX, event.movementY);
    canvas().scrollBy(-event.movementX, -event.movementY);
  });
  on("touchmove", (event) => {
    const [first, second] = event.touches;
    if (!second) return;
    if (event.cancelable) event.preventDefault();
    const distance = Math.hypot(first.clientX - second.clientX, first.clientY - second.clientY);
    if (pinchDistance) zoomBy(distance / pinchDistance, (first.clientX + second.clientX) / 2, (first.clientY + second.clientY) / 2);
    pinchDistance = distance;
  });
  on("click", (event) => {
    if (event.detail && dragDistance > DRAG_PX) event.preventDefault();
    else view.focus = event.target.closest("a")?.id;
  });
  addEventListener("pagehide", () => {
    sessionStorage.setItem(location.pathname, JSON.stringify({...view, left: canvas()?.scrollLeft, top: canvas()?.scrollTop}));
  });

  setZoom(view.zoom ?? Math.max(fitZoom(), MIN_INITIAL_ZOOM));
  canvas().scrollTo(view);
  // Restore keyboard focus. Scroll only after expanding or collapsing, which can move the element out of view.
  document.getElementById(view.focus)?.focus({preventScroll: !view.focus.startsWith("fold/")});
  // Scroll to a vertex that was selected from a list or another page.
  const chosen = canvas().querySelector(".chosen .name")?.getBoundingClientRect(), frame = canvas().getBoundingClientRect();
  if (chosen && !view.focus) canvas().scrollBy(chosen.x - frame.x - frame.width / 3, chosen.y - frame.y - frame.height / 3);
  delete view.focus;
}
