/* Draw each chart of a report from its data-chart attribute. */
"use strict";

for (const element of document.querySelectorAll("[data-chart]")) {
  const spec = JSON.parse(element.dataset.chart);
  charts.draw(element, spec, uPlot.join(spec.data));
}
