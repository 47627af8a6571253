/* Draws the charts of a report from what stands beside each. */
"use strict";

for (const element of document.querySelectorAll("[data-chart]")) {
  const spec = JSON.parse(element.dataset.chart);
  charts.draw(element, spec, uPlot.join(spec.data));
}
