/* The tables of each label's metrics, and of one label's metrics in each slice. */

import {$, make, plural, render, row, table, whole} from "./elements.js";

const {shown, short} = charts;

/* A table lists this many healthy slices until the reader asks for all. Slices with a problem are always listed. */
const FIRST_SLICES = 6;

const amount = (value) => (Math.abs(value) < 100 ? value.toPrecision(3) : short(value));
const ratio = (value) => shown(value, "ratio");
/* A table has those of these columns that have a value. Narrow windows leave out the "wide" one. */
const METRICS = [
  {name: "mean_label", title: "mean label", format: amount},
  {name: "calibration", title: "calibration", format: ratio},
  {name: "relative_loss", title: "relative loss", format: ratio, width: "wide"},
  {name: "rmse", title: "RMSE", format: amount},
  {name: "auc", title: "AUC", format: ratio},
  {name: "user_auc", title: "AUC within users", format: ratio},
];

let job = null;
/* The label whose slices the reader has chosen, and the columns whose slices are all listed. */
let chosenLabel = null;
const expandedColumns = new Set();

const hasProblem = ({level}) => level !== null;
const valueOf = (period, {name}) => period?.[name] ?? null;

const describePeriods = ({recent, earlier}) => {
  const current = recent ? `Recent: ${recent.period}` : "No recent examples";
  return earlier ? `${current}\nEarlier, in gray: ${earlier.period}` : current;
};

/* Create a table of labels or slices. `describe` returns the name of one of them, and the notes below that name. */
const metricsTable = (heading, subjects, describe) => {
  const isKnown = (metric) => subjects.some(({recent, earlier}) => (valueOf(recent, metric) ?? valueOf(earlier, metric)) !== null);
  const metrics = METRICS.filter(isKnown);
  const cell = ({recent, earlier}, metric) => {
    const [now, before] = [recent, earlier].map((period) => valueOf(period, metric));
    const note = before === null ? null : make("small", "", metric.format(before));
    return [make("div", "", now === null ? "–" : metric.format(now), note), metric.width];
  };
  const rows = subjects.map((subject) => {
    const [name, ...notes] = describe(subject);
    const title = make("div", "",
      make("bdi", hasProblem(subject) ? `state ${subject.level}` : "", name),
      ...notes.filter(Boolean).map((note) => make("small", "", note)));
    return row([title, ...metrics.map((metric) => cell(subject, metric))], subject.level);
  });
  const corner = make("div", "", heading, make("small", "", "examples"));
  return table([corner, ...metrics.map(({title, width}) => [title, width])], rows);
};

const showLabels = (labels) => {
  /* The charts already show all metrics of a single label. */
  $("labels").hidden = labels.length < 2;
  if ($("labels").hidden) return;

  const periods = describePeriods(labels[0]);
  const describe = (label) => [
    label.label,
    whole(label.recent?.examples ?? 0),
    describePeriods(label) === periods ? null : describePeriods(label),
  ];
  render($("label-periods"), periods);
  render($("label-table"), metricsTable("Label", labels, describe));
};

const labelButton = (label, isChosen) => {
  const problem = label.slices.find(hasProblem);
  const button = make("button", problem ? `state ${problem.level}` : "", label.label);
  button.dataset.label = label.label;
  button.setAttribute("aria-pressed", String(isChosen));
  return button;
};

const columnTable = (label, column, slices) => {
  const healthy = slices.filter((slice) => !hasProblem(slice));
  const isExpanded = expandedColumns.has(column);
  const listed = [...slices.filter(hasProblem), ...(isExpanded ? healthy : healthy.slice(0, FIRST_SLICES))];
  const describe = ({value, recent: {examples}}) => [value, `${whole(examples)} (${shown(examples / label.recent.examples, "percent")})`];

  const toggle = make("button", "more", isExpanded ? "Show fewer" : `Show all ${plural(slices.length, "slice")}`);
  toggle.dataset.column = column;
  toggle.setAttribute("aria-expanded", String(isExpanded));
  return make("div", "", metricsTable(column, listed, describe), healthy.length > FIRST_SLICES ? toggle : null);
};

const showSlices = (labels) => {
  const sliced = labels.filter(({slices}) => slices.length);
  $("slices").hidden = sliced.length === 0;
  if ($("slices").hidden) return;

  const label = sliced.find((one) => one.label === chosenLabel) ?? sliced.find(({slices}) => slices.some(hasProblem)) ?? sliced[0];
  $("slice-labels").hidden = labels.length < 2;
  render($("slice-labels"), ...sliced.map((one) => labelButton(one, one === label)));
  render($("slice-periods"), describePeriods(label));
  const byColumn = Map.groupBy(label.slices, ({column}) => column);
  render($("slice-tables"), ...[...byColumn].map(([column, slices]) => columnTable(label, column, slices)));
};

export const showQuality = (latest) => {
  job = latest;
  showLabels(job.labels);
  showSlices(job.labels);
  $("quality").hidden = $("labels").hidden && $("slices").hidden;
};

$("slices").addEventListener("click", ({target}) => {
  const {label, column} = target.dataset;
  if (label !== undefined) chosenLabel = label;
  if (column !== undefined && !expandedColumns.delete(column)) expandedColumns.add(column);
  showSlices(job.labels);
});
