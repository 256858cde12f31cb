// Zooms and drags the graph. The zoom is kept outside the part of the page that updates itself, and the view is stored
// for the next page of the same graph.
"use strict";
{
  const MIN_ZOOM = 0.1, MAX_ZOOM = 3, STEP = 1.25;
  // At first, the width fits if the text stays readable.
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

  // The point at x and y of the window stays in its place; without one, the middle does.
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

  // An update can replace the canvas, so the document listens.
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
  // The keyboard goes on where it was. Only folding moves things out of sight.
  document.getElementById(view.focus)?.focus({preventScroll: !view.focus.startsWith("fold/")});
  // What was chosen in a list, or on another page, can be anywhere.
  const chosen = canvas().querySelector(".chosen .name")?.getBoundingClientRect(), frame = canvas().getBoundingClientRect();
  if (chosen && !view.focus) canvas().scrollBy(chosen.x - frame.x - frame.width / 3, chosen.y - frame.y - frame.height / 3);
  delete view.focus;
}
