/* The charts of reports and the status page, drawn by uPlot in the page's colors. */
"use strict";

const charts = (() => {
  const HEIGHT = 250;
  const DAY_S = 86400;
  const POWERS = Array.from({length: 13}, (_, power) => 10 ** power);

  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  const font = () => `12px ${color("font")}`;

  /* Number formatters for each kind of metric. */
  const trimmed = (value, digits) => String(Number(value.toFixed(digits)));
  const short = (value) => {
    for (const [size, unit] of [[1e9, " G"], [1e6, " M"], [1e4, " k"]]) {
      if (Math.abs(value) >= size) {
        const shown = value / (unit === " k" ? 1e3 : size);
        return trimmed(shown, Math.abs(shown) < 100 ? 1 : 0) + unit;
      }
    }
    return value.toLocaleString("en", {maximumFractionDigits: Math.abs(value) < 10 ? 2 : Math.abs(value) < 100 ? 1 : 0});
  };
  const seconds = (value) => {
    if (value === 0) return "0";
    if (value < 0.9995) {
      const ms = value * 1e3;
      return `${trimmed(ms, ms < 10 ? 1 : 0)} ms`;
    }
    if (value < 90) return `${trimmed(value, value < 10 ? 2 : 0)} s`;
    if (value < 5400) return `${trimmed(value / 60, 0)} min`;
    return value < 2 * DAY_S ? `${trimmed(value / 3600, 1)} h` : `${trimmed(value / DAY_S, 0)} d`;
  };
  const formats = {
    count: short,
    seconds,
    metric: (value) => value.toFixed(4),
    percent: (value) => `${trimmed(100 * value, Math.abs(value) < 0.1 ? 1 : 0)} %`,
    ratio: (value) => value.toFixed(3),
    number: (value) => String(Number(value.toPrecision(4))),
  };
  const shown = (value, kind) => (value === null || value === undefined ? "–" : formats[kind](value));
  /* Format a chart's value by its kind, or else with fixed decimals and a unit. */
  const told = (value, spec) => spec.kind
    ? shown(value, spec.kind)
    : value.toLocaleString("en", {minimumFractionDigits: spec.decimals, maximumFractionDigits: spec.decimals, signDisplay: spec.signed ? "always" : "auto"}) + spec.unit;

  const two = (number) => String(number).padStart(2, "0");
  const clock = (at_s, utc, with_seconds) => {
    const at = new Date(at_s * 1e3);
    const [hours, minutes, secs] = utc
      ? [at.getUTCHours(), at.getUTCMinutes(), at.getUTCSeconds()]
      : [at.getHours(), at.getMinutes(), at.getSeconds()];
    return `${two(hours)}:${two(minutes)}${with_seconds ? `:${two(secs)}` : ""}`;
  };
  const day = (at_s, utc) =>
    new Date(at_s * 1e3).toLocaleDateString("en-GB", {day: "numeric", month: "short", timeZone: utc ? "UTC" : undefined});

  /* Format a time tick: the date at midnight, else the time of day. With `alone`, show both. */
  const moment = (at_s, step_s, utc, alone) => {
    if (alone) return `${day(at_s, utc)}, ${clock(at_s, utc, step_s < 60)}`;
    const time = clock(at_s, utc, step_s < 60);
    return step_s >= DAY_S || time === "00:00" ? day(at_s, utc) : time;
  };
  const place = (spec, x, step, alone) => {
    if (spec.x === "wall" || spec.x === "event") return moment(x, step, spec.x === "event", alone);
    return alone ? `${trimmed(x, 1)} ${spec.x_unit}` : short(x);
  };

  /* Draw what uPlot lacks: reference lines, shaded ranges and labeled values. */
  const behind = (spec) => (plot) => {
    const {ctx, bbox} = plot;
    const ratio = devicePixelRatio;
    ctx.save();
    ctx.font = `${12 * ratio}px ${color("font")}`;
    ctx.textBaseline = "alphabetic";
    for (const band of spec.bands ?? []) {
      const begin = Math.max(plot.valToPos(band.begin, "x", true), bbox.left);
      const end = Math.min(plot.valToPos(band.end, "x", true), bbox.left + bbox.width);
      ctx.fillStyle = color("band");
      ctx.fillRect(begin, bbox.top, end - begin, bbox.height);
      ctx.fillStyle = color("faint");
      ctx.textAlign = "right";
      ctx.fillText(band.label, end, bbox.top - 5 * ratio);  // above the plot, which no line reaches
    }
    for (const level of spec.levels ?? []) {
      const y = Math.round(plot.valToPos(level.y, "y", true)) + 0.5;
      ctx.strokeStyle = color("faint");
      ctx.lineWidth = ratio;
      ctx.setLineDash([2 * ratio, 4 * ratio]);
      ctx.beginPath();
      ctx.moveTo(bbox.left, y);
      ctx.lineTo(bbox.left + bbox.width, y);
      ctx.stroke();
      ctx.fillStyle = color("faint");
      ctx.textAlign = "right";
      ctx.fillText(level.label ?? "", bbox.left + bbox.width - 6 * ratio, y - 6 * ratio);
    }
    ctx.restore();
  };

  /* A tooltip with the values under the pointer. */
  const tip = (spec) => {
    const box = document.createElement("div");
    box.className = "tip";
    box.hidden = true;
    return {
      init: (plot) => plot.over.append(box),
      setCursor: (plot) => {
        const {idx, left} = plot.cursor;
        box.hidden = idx === null || idx === undefined || left < 0;
        if (box.hidden) return;
        const xs = plot.data[0];
        const step = xs.length > 1 ? xs[1] - xs[0] : 1;
        const when = document.createElement("b");
        when.textContent = spec.bars ? `${spec.edges[idx].toFixed(2)} to ${spec.edges[idx + 1].toFixed(2)} ${spec.x_unit}` : place(spec, xs[idx], step, true);
        box.replaceChildren(when);
        spec.series.forEach((series, number) => {
          const value = plot.data[number + 1][idx];
          if (value === null || value === undefined) return;
          const line = document.createElement("span");
          const dot = document.createElement("i");
          dot.className = `c${series.color}`;
          line.append(dot, `${series.name} ${told(value, spec)}`);
          box.append(line);
        });
        const width = plot.over.clientWidth;
        const beside = left > width / 2 ? left - box.offsetWidth - 12 : left + 12;
        box.style.transform = `translate(${Math.round(Math.max(0, Math.min(beside, width - box.offsetWidth)))}px, 4px)`;
      },
    };
  };

  /* Draw a chart that follows its element's width (see report/charts.py for `spec`). The result accepts new data as
     [xs, ys, …], with null for unknown values. */
  const draw = (element, spec, data) => {
    const height = spec.height ?? HEIGHT;
    const box = tip(spec);
    const lowest = (min, max) => {
      const levels = (spec.levels ?? []).map((level) => level.y);
      const low = spec.from_zero ? 0 : Math.min(min ?? 0, ...levels);
      const high = Math.max(max ?? 1, ...levels);
      const room = (high - low) * 0.08 || Math.abs(high) * 0.05 || 1;
      return [spec.from_zero ? 0 : low - room, high + room];
    };
    const title = (text) => ({label: text || undefined, labelSize: 18, labelFont: font(), labelGap: 0});
    const axis = {
      stroke: () => color("soft"),
      font: font(),
      grid: {stroke: () => color("rule"), width: 1},
      ticks: {show: false},
    };
    const plot = new uPlot(
      {
        width: element.clientWidth || 300,
        height,
        legend: {show: false},
        padding: spec.bare ? [4, 4, 2, 4] : [spec.bands?.length ? 18 : 8, 16, 0, 0],
        cursor: {y: false, drag: {x: true, y: false}, points: {size: 7}},
        scales: {x: {time: false, range: spec.bars ? [spec.edges[0], spec.edges.at(-1)] : undefined}, y: spec.log ? {distr: 3} : {range: (_, min, max) => lowest(min, max)}},
        axes: [
          {
            ...axis,
            show: !spec.bare,
            grid: {show: false},
            size: 28,
            ...title(spec.x_label),
            space: spec.x === "wall" || spec.x === "event" ? 72 : 50,
            incrs: spec.x === "wall" || spec.x === "event"
              ? [1, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, DAY_S, 2 * DAY_S, 7 * DAY_S, 30 * DAY_S, 90 * DAY_S, 365 * DAY_S]
              : undefined,
            values: (_, splits, __, ___, step) => splits.map((x) => place(spec, x, step, false)),
          },
          {
            ...axis,
            show: !spec.bare,
            ...title(spec.y_label),
            size: (self, values) => {
              const widest = (values ?? []).reduce((most, value) => (value.length > most.length ? value : most), "");
              self.ctx.font = `${12 * devicePixelRatio}px ${color("font")}`;
              return Math.ceil(self.ctx.measureText(widest).width / devicePixelRatio) + 14;
            },
            /* Steps differ by a factor of up to 2, so this gives even a low chart two labels. */
            space: (_, __, ___, ____, pixels) => Math.min(36, pixels / 4.5),
            incrs: spec.bars ? [1, 2, 5].flatMap((n) => [0, 1, 2, 3, 4, 5, 6].map((power) => n * 10 ** power)).sort((a, b) => a - b) : undefined,
            values: (_, splits) => labels(splits, spec.kind),
            ...(spec.log && {splits: (_, __, min, max) => POWERS.filter((y) => min <= y && y <= max), filter: (_, splits) => splits}),
          },
        ],
        series: [
          {},
          ...spec.series.map((series) => ({
            label: series.name,
            stroke: () => color(`c${series.color}`),
            fill: spec.bars || series.filled ? () => color(`c${series.color}`) + (spec.bars ? "" : "1c") : undefined,
            paths: spec.bars ? uPlot.paths.bars({size: [0.9], align: 1}) : undefined,
            width: spec.bars ? 0 : 1.75,
            dash: series.dashed ? [5, 5] : undefined,
            spanGaps: false,
            points: {show: spec.bars ? false : undefined},
          })),
        ],
        hooks: {
          init: [box.init],
          drawAxes: [behind(spec)],
          setCursor: [box.setCursor],
        },
      },
      data,
      element,
    );
    new ResizeObserver(() => {
      if (element.clientWidth && element.clientWidth !== plot.width) plot.setSize({width: element.clientWidth, height});
    }).observe(element);
    for (const query of ["(prefers-color-scheme: dark)", "print"]) {
      matchMedia(query).addEventListener("change", () => plot.redraw(false, true));
    }
    return plot;
  };

  /* Format axis ticks with just enough digits to distinguish them. */
  const labels = (splits, kind) => {
    const isLarge = Math.max(...splits.map(Math.abs)) >= 1e4;
    const format = ["seconds", "count"].includes(kind) ? formats[kind] : isLarge && kind !== "percent" ? short : null;
    if (format && new Set(splits.map(format)).size === splits.length) return splits.map(format);
    const [scale, unit] = {percent: [100, " %"], seconds: [1, " s"]}[kind] ?? [1, ""];
    const values = splits.map((y) => y * scale);
    const isExact = (digits) => values.every((y) => Math.abs(y - y.toFixed(digits)) < 1e-9);
    const digits = [0, 1, 2, 3, 4, 5].find(isExact) ?? 6;
    return values.map((y) => y.toFixed(digits) + unit);
  };

  return {draw, shown, short, seconds, clock, day};
})();
