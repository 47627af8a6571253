/* The cards that show a metric's latest value above a chart of its history. */

import {$, make, plural, render, whole} from "./elements.js";

const {shown} = charts;

/* A closed loop's recent metrics cover at least this many requests (worker/metrics/earnings.py). */
const RECENT_REQUESTS = 1000;

const recentRequests = ({loop_requests: count}) => (count > RECENT_REQUESTS ? `latest ${whole(RECENT_REQUESTS)}+ requests` : "all requests");
const pendingNote = ({loop_pending_requests: count}) => count ? `; ${plural(count, "request")} pending` : "";

/* The charts. Each line is [column, name, color], and the first line's latest value is shown above the chart.
   of_label: The metric is that of the job's first label. */
export const CARDS = [
  {
    title: "Value per request", kind: "number", lines: [["value_per_request", "value per request", 0]],
    note: ({metrics}) => `${recentRequests(metrics)}; ${shown(metrics.loop_value_per_request, "number")} overall${pendingNote(metrics)}`,
  },
  {
    title: "Clicks per request", kind: "number", from_zero: true, lines: [["clicks_per_request", "clicks per request", 2]],
    note: ({metrics}) => `${recentRequests(metrics)}; ${shown(metrics.loop_clicks_per_request, "number")} over all ${plural(metrics.loop_requests, "request")}${pendingNote(metrics)}`,
  },
  {
    title: "Top item's share of the first position", kind: "percent", from_zero: true, lines: [["top_item_share", "share", 1]],
    note: ({metrics}) => `${recentRequests(metrics)}, with ${metrics.loop_recent_effective_items?.toFixed(1) ?? "–"} effective items; ${shown(metrics.loop_top_item_share, "percent")} overall`,
  },
  {
    title: "Lift over random slates", kind: "percent", levels: [{y: 0}],
    lines: [["lift", "lift", 0], ["lift_low", "at least", 3], ["lift_high", "at most", 3]],
    note: (job, latest) => `95 % interval ${shown(latest("lift_low"), "percent")} to ${shown(latest("lift_high"), "percent")}; all requests`,
  },
  {
    title: "Staleness", kind: "seconds", from_zero: true, lines: [["staleness_s", "staleness", 0]],
    note: () => "age of the served model, on the worst replica",
  },
  {
    title: "Training", kind: "count", unit: " examples/s", from_zero: true, lines: [["examples_per_s", "examples/s", 2]],
    note: (job) => (job.steps === null ? `${whole(job.examples)} so far` : `your loop has taken ${plural(job.steps, "step")}`),
  },
  {
    title: "Hit rate", kind: "metric", from_zero: true,
    lines: [["hit_rate", "model", 0], ["popular_hit_rate", "recently popular", 1]],
    note: (job, latest) => {
      const period = hasWindow(job, `hr@${cutoff(job)}`) ? "latest windows" : "all past events";
      return `recently popular ${shown(latest("popular_hit_rate"), "metric")}; top ${cutoff(job)}, ${period}`;
    },
  },
  {
    title: "AUC", of_label: true, kind: "metric", lines: [["auc", "AUC", 0]],
    note: (job) => {
      const plain = job.metrics.auc_by_recent_clicks;
      return `${labelNote(job, "auc", "metric")}${plain ? `, ${shown(plain, "metric")} by recent clicks` : ""}`;
    },
  },
  {
    title: "AUC within users", of_label: true, kind: "metric", lines: [["user_auc", "AUC within users", 0]],
    note: (job) => labelNote(job, "user_auc", "metric"),
  },
  {
    title: "Error", of_label: true, kind: "number", lines: [["rmse", "RMSE", 0]],
    note: (job) => labelNote(job, "rmse", "number"),
  },
  {
    title: "Calibration", of_label: true, kind: "ratio", levels: [{y: 1}], lines: [["calibration", "predicted / observed", 3]],
    note: (job) => labelNote(job, "calibration", "ratio"),
  },
  {
    title: "Latency, p99", kind: "seconds", from_zero: true,
    lines: [["latency_p99_s", "p99", 1], ["latency_p50_s", "p50", 0]],
    note: (job, latest) => `p50 ${shown(latest("latency_p50_s"), "seconds")}; last 30\u00a0s`,
  },
  {
    title: "Requests", kind: "count", unit: "/s", from_zero: true, lines: [["requests_per_s", "requests/s", 2]],
    note: (job) => {
      const calls = Object.values(job.lately.by_code).reduce((sum, n) => sum + n, 0);
      const failed = calls - (job.lately.by_code.OK ?? 0);
      return failed ? `${whole(failed)} of ${whole(calls)} failed in the last 30\u00a0s` : "no failures in the last 30\u00a0s";
    },
  },
];
/* Return the k of the top-k metrics, or undefined if the job does not recommend. */
export const cutoff = (job) => Object.keys(job.metrics).find((name) => /^hr@\d+$/.test(name))?.slice("hr@".length);
const hasWindow = (job, metric) => (job.metrics[`window_${metric}`] ?? null) !== null;

/* Name the period of the first label's latest metric, and give its value for the whole run. */
const labelNote = ({labels: [label]}, metric, kind) => {
  const {recent, total} = label ?? {};
  const period = recent ? `${recent.period}\n${plural(recent.examples, "example")}` : "no recent examples";
  const overall = total?.period === recent?.period ? null : total?.[metric] ?? null;
  return overall === null ? period : `${period}; ${shown(overall, kind)} overall`;
};

const narrow = matchMedia("(max-width: 560px)");

const addCard = (card) => {
  card.heading = make("h2");
  card.value = make("strong");
  card.about = make("p");
  card.plot = make("div", "plot");
  card.element = make("article", "", card.heading, card.value, card.about, card.plot);
  const next = CARDS.slice(CARDS.indexOf(card) + 1).find((other) => other.element);
  $("charts").insertBefore(card.element, next?.element ?? null);
};

const drawChart = (card, data) => {
  const filled = card.lines.length === 1 && card.from_zero;
  const series = card.lines.map(([, name, color]) => ({name, color, filled}));
  card.chart = charts.draw(card.plot, {...card, series, x: "wall", height: narrow.matches ? 52 : 130, bare: narrow.matches}, data);
};

const showCard = (card, job, course) => {
  const latest = (column) => job.latest[column];
  const columns = card.lines.map(([column]) => column);
  const isAlone = card.lines.length === 1;
  const key = (line) => (isAlone ? null : make("i", `c${card.lines[line][2]}`));
  const value = latest(columns[0]);
  const isLabelNamed = card.of_label && job.labels.length > 1;
  render(card.heading, key(0), isLabelNamed ? `${card.title}: ${job.labels[0].label}` : card.title);
  render(card.value, shown(value, card.kind), value === null || !card.unit ? null : make("small", "", card.unit));
  render(card.about, key(1), card.note(job, latest));

  const data = course.points(columns);
  if (card.chart) card.chart.setData(data);
  else drawChart(card, data);
};

export const showCards = (job, course) => {
  for (const card of CARDS) {
    const isKnown = card.lines.some(([column]) => course.has(column));
    if (isKnown && !card.element) addCard(card);
    if (card.element) card.element.hidden = !isKnown;
    if (isKnown) showCard(card, job, course);
  }
};

/* Redraw at once, because no further status arrives during an outage. */
narrow.addEventListener("change", () => {
  for (const card of CARDS.filter(({chart}) => chart)) {
    const {data} = card.chart;
    card.chart.destroy();
    drawChart(card, data);
  }
});
