/* The samples that the page has received, and the chart points that they form. */

/* A chart of this width cannot resolve more points. */
const MOST_POINTS = 180;
/* Lines are interrupted if this many samples in a row are missing. A busy job may delay a few. */
const MISSING_SAMPLES = 4;

const mean = (values) => values.reduce((total, value) => total + value, 0) / values.length;

export class Course {
  /* Each sample has its time, its values by column, and the start time of the coordinator that took it. */
  #samples = [];
  #every_s = 1;
  #peaks = [];

  /* span_s: How long samples are kept. */
  constructor(span_s) {
    this.span_s = span_s;
  }

  get last_s() {
    return this.#samples.at(-1)?.at_s ?? 0;
  }

  /* Append the new samples of a status, and drop old ones. */
  extend({history: {every_s, at_s: times, ...columns}, peaks, started_us}) {
    this.#every_s = every_s;
    this.#peaks = peaks;
    times.forEach((at_s, place) => {
      const values = Object.fromEntries(Object.entries(columns).map(([name, column]) => [name, column[place]]));
      this.#samples.push({at_s, values, started_us});
    });
    const oldest_s = this.last_s - this.span_s;
    this.#samples = this.#samples.filter(({at_s}) => at_s >= oldest_s);
  }

  has(column) {
    return this.#samples.some(({values}) => values[column] !== null);
  }

  /* Return a chart's data, as [times, values of each column]. All values are null during an outage. */
  points(columns) {
    const groups = this.#groups();
    const summarize = (column) => groups.map(({samples}) => {
      const known = samples.map(({values}) => values[column]).filter((value) => value !== null);
      if (known.length === 0) return null;
      return this.#peaks.includes(column) ? Math.max(...known) : mean(known);
    });
    return [groups.map(({at_s}) => at_s), ...columns.map(summarize)];
  }

  /* Return the samples that share each point, with an empty group for each outage. Groups begin at fixed times, so that
     lines do not jitter. */
  #groups() {
    const covered_s = this.last_s - (this.#samples[0]?.at_s ?? 0);
    const length_s = this.#every_s * Math.max(1, Math.ceil(covered_s / this.#every_s / MOST_POINTS));
    const slot = ({at_s}) => Math.floor(at_s / length_s);

    const groups = [];
    let previous = null;
    for (const sample of this.#samples) {
      const isAfterOutage = previous !== null && this.#isOutage(previous, sample);
      if (isAfterOutage) groups.push({at_s: (previous.at_s + sample.at_s) / 2, samples: []});
      if (previous === null || isAfterOutage || slot(sample) !== slot(previous)) groups.push({samples: []});
      groups.at(-1).samples.push(sample);
      groups.at(-1).at_s = sample.at_s;
      previous = sample;
    }
    return groups;
  }

  #isOutage(before, after) {
    return after.started_us !== before.started_us || after.at_s - before.at_s > (MISSING_SAMPLES + 1) * this.#every_s;
  }
}
