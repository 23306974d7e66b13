// Shows the values under the pointer in the legend of a chart. The arrow keys move through them.
(() => {
  const plotOf = (event) => event.target.closest?.(".chart-plot");
  const timesOf = (plot) => plot.closest(".chart").dataset.times.split(",");

  // Shows the values of one interval, or the latest ones if `selected` is undefined.
  function show(plot, selected) {
    const chart = plot.closest(".chart");
    const times = timesOf(plot);
    const index = Math.max(0, Math.min(times.length - 1, selected ?? Infinity));
    const cursor = plot.querySelector(".chart-cursor");
    plot.dataset.index = index;
    cursor.hidden = selected === undefined;
    cursor.style.left = `${((index + 1) / times.length) * 100}%`;
    const time = `${new Date(Number(times[index])).toISOString().slice(11, 19)} UTC`;
    chart.querySelector(".chart-time").textContent = cursor.hidden ? "" : time;
    for (const value of chart.querySelectorAll("[data-values]")) {
      value.textContent = value.dataset.values.split("|")[index] || "—";
    }
  }

  document.addEventListener("pointermove", (event) => {
    const plot = plotOf(event);
    if (!plot) return;
    const box = plot.getBoundingClientRect();
    show(plot, Math.round(((event.clientX - box.left) / box.width) * timesOf(plot).length) - 1);
  });
  for (const type of ["pointerout", "focusout"]) {
    document.addEventListener(type, (event) => plotOf(event) && show(plotOf(event)));
  }
  document.addEventListener("keydown", (event) => {
    const plot = plotOf(event);
    const move = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity }[event.key];
    if (!plot || !move || event.altKey || event.metaKey) return;
    event.preventDefault();
    plot.closest(".chart").querySelector("figcaption").setAttribute("aria-live", "polite");
    show(plot, Number(plot.dataset.index ?? timesOf(plot).length - 1) + move);
  });
})();
