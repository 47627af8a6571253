/* The status page: polls the job's status every two seconds and renders it. */
"use strict";

(() => {
  const EVERY_MS = 2000;
  /* The request timeout, and the silence after which the job is shown as unreachable. */
  const ANSWER_MS = 3000;
  const PATIENCE_MS = 4500;
  const {shown, short, seconds, clock, day} = charts;
  const $ = (id) => document.getElementById(id);

  /* Create an element with children. Text is never parsed as HTML. */
  const make = (tag, kind, ...content) => {
    const element = document.createElement(tag);
    if (kind) element.className = kind;
    element.append(...content.filter((one) => one !== null && one !== undefined));
    return element;
  };
  const whole = (number) => number.toLocaleString("en");
  const bytes = (number) => {
    const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
    let place = 0;
    while (number >= 1024 && place < units.length - 1) {
      number /= 1024;
      place += 1;
    }
    return `${number < 10 && place ? number.toFixed(1) : Math.round(number)} ${units[place]}`;
  };
  const plural = (number, noun) => `${whole(number)} ${noun}${number === 1 ? "" : "s"}`;

  const pendingNote = ({loop_pending_requests: count}) => count ? `; ${plural(count, "request")} pending` : "";

  /* The charts. Each line is [column, name, color], and the first line's latest value is shown above the chart.
     worst: samples that share a point show their maximum instead of their mean. */
  const CARDS = [
    {
      title: "Value per request", kind: "number", lines: [["value_per_request", "value per request", 0]],
      note: ({metrics}) => `recently; ${shown(metrics.loop_value_per_request, "number")} overall${pendingNote(metrics)}`,
    },
    {
      title: "Clicks per request", kind: "number", from_zero: true, lines: [["clicks_per_request", "clicks per request", 2]],
      note: ({metrics}) => `recently; ${shown(metrics.loop_clicks_per_request, "number")} over all ${plural(metrics.loop_requests, "request")}${pendingNote(metrics)}`,
    },
    {
      title: "Top item's share of the first position", kind: "percent", from_zero: true, lines: [["top_item_share", "share", 1]],
      note: ({metrics}) => `recently, with ${metrics.loop_recent_effective_items?.toFixed(1) ?? "–"} effective items; ${shown(metrics.loop_top_item_share, "percent")} overall`,
    },
    {
      title: "Lift over random slates", kind: "percent", levels: [{y: 0}],
      lines: [["lift", "lift", 0], ["lift_low", "at least", 3], ["lift_high", "at most", 3]],
      note: (job, latest) => `95 % interval ${shown(latest("lift_low"), "percent")} to ${shown(latest("lift_high"), "percent")}; all requests`,
    },
    {
      title: "Staleness", kind: "seconds", from_zero: true, worst: true, lines: [["staleness_s", "staleness", 0]],
      note: () => "from reading an example to serving its update",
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
      title: "AUC", kind: "metric", lines: [["auc", "AUC", 0]],
      note: (job) => {
        const plain = job.metrics.auc_by_recent_clicks;
        return `${since(job, "auc", "metric")}${plain ? `, ${shown(plain, "metric")} by recent clicks` : ""}`;
      },
    },
    {
      title: "Error", kind: "number", lines: [["rmse", "RMSE", 0]],
      note: (job) => since(job, "rmse", "number"),
    },
    {
      title: "Calibration", kind: "ratio", levels: [{y: 1}], lines: [["calibration", "predicted / observed", 3]],
      note: () => "predicted / observed; 1 is perfect",
    },
    {
      title: "Latency, p99", kind: "seconds", from_zero: true, worst: true,
      lines: [["latency_p99_s", "p99", 1], ["latency_p50_s", "p50", 0]],
      note: (job, latest) => `p50 ${shown(latest("latency_p50_s"), "seconds")}`,
    },
    {
      title: "Requests", kind: "count", unit: "/s", from_zero: true, lines: [["requests_per_s", "requests/s", 2]],
      note: (job) => {
        const calls = Object.values(job.lately.by_code).reduce((sum, n) => sum + n, 0);
        const failed = calls - (job.lately.by_code.OK ?? 0);
        return failed ? `${whole(failed)} of the latest ${whole(calls)} failed` : "no recent failures";
      },
    },
  ];
  /* Return the k of the top-k metrics, or undefined if the job does not recommend. */
  const cutoff = (job) => Object.keys(job.metrics).find((name) => /^hr@\d+$/.test(name))?.slice("hr@".length);
  const hasWindow = (job, metric) => (job.metrics[`window_${metric}`] ?? null) !== null;
  const since = (job, metric, kind) => {
    if (!hasWindow(job, metric)) return "all examples";
    const total = job.metrics[metric];
    return total === null || total === undefined ? "" : `latest window; ${shown(total, kind)} overall`;
  };

  /* A chart of this width cannot resolve more points. */
  const MOST_POINTS = 180;
  const narrow = matchMedia("(max-width: 560px)");

  let span = "";
  let course = null;
  let heard = null;
  /* The last known status, and the time since which the job has not responded. */
  let known = null;
  let asked_in_vain = null;

  /* Append new samples to the history, and drop old ones. */
  const extend = (history) => {
    if (course === null) course = {...history};
    else for (const name of Object.keys(history)) {
      if (Array.isArray(history[name])) course[name] = course[name].concat(history[name]);
    }
    const oldest = (course.at_s.at(-1) ?? 0) - (span ? 86400 : 1800);
    const keep = course.at_s.findIndex((at) => at >= oldest);
    if (keep > 0) for (const name of Object.keys(course)) {
      if (Array.isArray(course[name])) course[name] = course[name].slice(keep);
    }
  };

  /* Return where each group of samples that share a point starts. Groups are stable, so that lines do not jitter. */
  const groups = () => {
    const {at_s: times, every_s: step} = course;
    const length = step * Math.max(1, Math.ceil(times.length / MOST_POINTS));
    const found = [];
    let before = null;
    times.forEach((at, place) => {
      const group = Math.floor(at / length);
      if (group !== before) found.push(place);
      before = group;
    });
    return found;
  };
  const thinned = (values, begins, worst) => begins.map((begin, number) => {
    const known = values.slice(begin, begins[number + 1]).filter((value) => value !== null);
    if (known.length === 0) return null;
    return worst ? Math.max(...known) : known.reduce((total, value) => total + value, 0) / known.length;
  });

  const showCards = (job) => {
    const latest = (column) => job.latest[column];
    const begins = groups();
    for (const card of CARDS) {
      const known = card.lines.some(([column]) => course[column].some((value) => value !== null));
      if (!card.element) {
        if (!known) continue;
        card.heading = make("h2");
        card.value = make("strong");
        card.about = make("p");
        card.plot = make("div", "plot");
        card.element = make("article", "", card.heading, card.value, card.about, card.plot);
        const next = CARDS.slice(CARDS.indexOf(card) + 1).find((other) => other.element);
        $("charts").insertBefore(card.element, next ? next.element : null);
      }
      card.element.hidden = !known;
      if (!known) continue;
      const [[column]] = card.lines;
      const several = card.lines.length > 1;
      const figure = latest(column);
      const key = (number) => (several ? make("i", `c${card.lines[number][2]}`) : null);
      card.heading.replaceChildren(...[key(0), card.title].filter(Boolean));
      card.value.replaceChildren(shown(figure, card.kind), figure === null || !card.unit ? "" : make("small", "", card.unit));
      card.about.replaceChildren(...[key(1), card.note(job, latest)].filter(Boolean));
      const data = [
        thinned(course.at_s, begins, false),
        ...card.lines.map(([name]) => thinned(course[name], begins, card.worst)),
      ];
      if (card.chart) card.chart.setData(data);
      else {
        const series = card.lines.map(([, name, color]) => ({name, color, filled: card.lines.length === 1 && card.from_zero}));
        card.chart = charts.draw(card.plot, {...card, series, x: "wall", height: narrow.matches ? 52 : 130, bare: narrow.matches}, data);
      }
    }
  };

  const showHealth = (job) => {
    const worst = job.problems.length ? job.problems[0].level : "good";
    const idle = ["finished", "stopped"].includes(job.state);
    /* Only a measured lift shows that a closed loop works. */
    const {loop_requests: requests, loop_lift_low: gain} = job.metrics;
    const unproven = requests > 0 && !(gain > 0);
    const doing = {training: unproven ? "No problems found" : "All is well", finished: "The stream has ended, and all is well"}[job.state];
    const causes = job.problems.filter((one) => !one.cause);
    const text = causes.length === 0 ? doing ?? `The job is ${job.state}`
      : causes.length === 1 ? causes[0].text : `${causes.length} problems need attention`;
    $("health").className = `health ${worst === "good" && !doing ? (idle ? "" : "warning") : worst}`;
    $("verdict").textContent = text;
    const {examples_per_s: rate, staleness_s: stale} = job.latest;
    const parts = [];
    if (job.state === "training" && rate) parts.push(`training on ${short(rate)} examples per second`);
    if (stale) parts.push(`updates are served within ${seconds(stale)}`);
    const sentence = parts.join("; ");
    const well = worst === "good" && sentence ? [`${sentence[0].toUpperCase()}${sentence.slice(1)}.`] : [];
    if (unproven && worst === "good") {
      well.push(gain === undefined ? "Set serve.random_share to measure the lift over random slates." : "The lift over random slates shows no gain yet.");
    }
    const underWay = job.operations.map((one) => {
      const since = seconds(Math.max(1, Math.round((job.now_us - one.since_us) / 1e6)));
      return `In progress for ${since}: ${one.name}${one.waits_for ? `, waiting for ${one.waits_for}` : ""}.`;
    });
    $("summary").textContent = [...well, ...underWay].join(" ");
    $("problems").replaceChildren(...job.problems.map((one) => {
      const advice = one.advice ? make("span", "", one.advice) : null;
      const kind = `${one.level}${one.cause ? " after" : ""}`;
      return causes.length === 1 && !one.cause ? make("li", kind, advice) : make("li", kind, make("b", "", one.text), advice);
    }));
    document.title = `${worst === "good" ? "" : worst === "bad" ? "▲ " : "■ "}${job.job} · Trilith`;
  };

  const table = (headings, rows) => {
    const cells = (tag, row) => row.map((cell, place) => {
      const [content, kind] = Array.isArray(cell) ? cell : [cell, ""];
      return make(place ? tag : "th", kind, content);
    });
    return make("div", "", make("table", "",
      make("thead", "", make("tr", "", ...cells("th", headings))),
      make("tbody", "", ...rows.map((row) => make("tr", "", ...cells("td", row))))));
  };
  const wide = (content) => [content, "wide"];

  const showMembers = (job) => {
    const newest = job.epoch;
    const found = [];
    const state = (text, kind) => [text, `state ${kind}`];
    /* Replicas report the staleness of the job's own model, which is irrelevant while another model is live. */
    const own = !job.models.length || job.models[0].name === job.job;
    const withLayers = (cell) => (job.steps === null ? [wide(cell)] : []);
    if (job.replicas.length) {
      found.push(table(
        [job.replicas.length === 1 ? "Replica" : "Replicas", wide("version"), "staleness", ...withLayers("layer age"), "succeeded", "failed", wide("rows")],
        job.replicas.map((one) => [
          state(`${one.address || one.replica}${`replica-${one.replica}` in job.absent ? ", down" : ""}`, !one.ready ? "bad" : one.error ? "warning" : ""),
          wide(one.epochs.length ? whole(Math.min(...one.epochs)) : "–"),
          shown(one.staleness_s === null || !own ? null : Math.max(one.staleness_s, one.age_s), "seconds"),
          ...withLayers(shown(own ? one.layers_age_s : null, "seconds")),
          whole(one.answered), whole(one.failed), wide(whole(one.rows)),
        ])));
    }
    const standbys = job.wanted.standbys > 0;
    const led = new Set(job.shards.map((one) => one.shard));
    const alone = [...Array(job.wanted.shards).keys()].filter((shard) => !led.has(shard));
    found.push(table(
      [job.shards.length === 1 ? "Shard" : "Shards", wide("version"), "rows", "memory", ...(standbys ? ["standby"] : [])],
      [...alone.map((shard) => [
        state(`shard ${shard}, ${shard in job.leaders ? "new leader" : "no leader"}`, shard in job.leaders ? "warning" : "bad"), wide("–"), "–", "–", ...(standbys ? ["–"] : []),
      ]), ...job.shards.map((one) => [
        job.leaders[one.shard] in job.absent ? state(`shard ${one.shard}, leader down`, "bad")
          : state(`shard ${one.shard}`, standbys && one.standby_epoch === null ? "warning" : ""),
        wide(whole(one.epoch)), whole(one.rows), bytes(one.bytes),
        ...(standbys ? [one.standby_epoch === null ? "none" : newest - one.standby_epoch < 3 ? "up to date" : `${one.epoch - one.standby_epoch} versions behind`] : []),
      ])]));
    if (job.wanted.workers) found.push(table(
      [job.workers.length === 1 ? "Worker" : "Workers", "examples/s", wide("read"), wide("compute"), wide("pull, push")],
      [...Object.keys(job.absent).filter((name) => name.startsWith("worker-")).map((name) => [
        state(`${name.replace("-", " ")}, down`, "bad"), "–", wide("–"), wide("–"), wide("–"),
      ]), ...job.workers.filter((one) => !(`worker-${one.worker}` in job.absent)).map((one) => {
        const spent = Object.values(one.stages).reduce((sum, each) => sum + each, 0) || 1;
        const share = (...stages) => `${Math.round((100 * stages.reduce((sum, stage) => sum + (one.stages[stage] ?? 0), 0)) / spent)} %`;
        const kind = {failed: "bad", waiting: "idle", finished: "idle"}[one.phase] ?? "";
        return [state(`worker ${one.worker}, ${one.phase}`, kind), short(one.examples_per_s), wide(share("read", "wait")), wide(share("compute")), wide(share("pull", "push"))];
      })]));
    $("members").replaceChildren(...found);
  };

  const ago = (at_us, now_us) => {
    const past_s = Math.max(0, (now_us - at_us) / 1e6);
    if (past_s < 5) return "just now";
    return past_s < 3600 ? `${seconds(Math.round(past_s))} ago` : past_s < 43200 ? clock(at_us / 1e6) : day(at_us / 1e6);
  };

  const showIncidents = (job) => {
    const found = job.incidents.map((one) => {
      const time = make("time", "", ago(one.at_us, job.now_us));
      time.title = new Date(one.at_us / 1e3).toLocaleString();
      return make("li", "", time, make("span", "", one.times > 1 ? `${one.text} (${one.times} times)` : one.text));
    });
    $("incidents").replaceChildren(...(found.length ? found : [make("li", "none", "No recent events.")]));
  };

  const term = (name, value, note) => [make("dt", "", name), make("dd", "", value, note ? make("small", "", ` ${note}`) : null)];

  const showFeed = ({metrics}) => {
    $("feed").hidden = !metrics.loop_catalog_items;
    if ($("feed").hidden) return;
    $("reach").replaceChildren(
      ...term("Catalog", plural(metrics.loop_catalog_items, "item")),
      ...term("Catalog coverage", shown(metrics.loop_coverage, "percent"), "shown"),
      ...term("New item wait, median", shown(metrics.loop_new_item_wait_p50_s, "seconds"), "until shown"),
      ...term("New item wait, p90", shown(metrics.loop_new_item_wait_p90_s, "seconds"), "until shown"));
    const rows = Object.keys(metrics).flatMap((key) => /^loop_impressions_from_(.+)/.exec(key)?.[1] ?? [])
      .map((name) => [name.replaceAll("_", " "), metrics[`loop_impressions_from_${name}`], metrics[`loop_clicks_from_${name}`]])
      .sort((one, other) => other[1] - one[1])
      .map(([name, views, clicks]) => [name, short(views), short(clicks), shown(views ? clicks / views : null, "percent")]);
    $("sources").replaceChildren(rows.length ? table(["Source", "impressions", "clicks", "click rate"], rows) : "");
  };

  const showFacts = (job) => {
    const facts = [];
    const fact = (...parts) => facts.push(...term(...parts));
    const sum = (name) => job.tables.reduce((total, one) => total + one[name], 0);
    const [live] = job.models;
    if (live && live.name !== job.job) {
      const age = live.age_s === null ? "" : `, weights ${seconds(Math.round(live.age_s))} old`;
      fact("Live model", live.name, `trained by another job${age}`);
    }
    if (job.steps !== null) fact("Steps", whole(job.steps), "of your training loop");
    fact("Rows", whole(sum("rows")), `+${short(sum("rows_admitted"))} −${short(sum("rows_expired") + sum("rows_evicted"))}`);
    if (job.event_ts_us) fact("Event time", `${day(job.event_ts_us / 1e6, true)}, ${clock(job.event_ts_us / 1e6, true, true)}`, "UTC");
    if (job.wanted.workers > 1) fact("Active workers", `${job.active_workers} of ${job.wanted.workers}`, job.idle_workers_reason);
    if (job.gradient_delay >= 0.05) fact("Gradient delay", job.gradient_delay.toFixed(1), "batches");
    if (job.event_time_spread_s >= 1) fact("Event-time spread", seconds(Math.round(job.event_time_spread_s)), "between workers");
    const served = job.metrics.served_share;
    if (served) fact("Metrics", "score served predictions", `for ${Math.floor(100 * served) || "under 1"} % of the examples`);
    const {gauc, gauc_by_recent_clicks: plain} = job.metrics;
    if (gauc) fact("Slate ranking", `GAUC ${shown(gauc, "metric")}`, plain ? `${shown(plain, "metric")} by recent clicks` : "");
    for (const [title, name] of [["HR", "hr"], ["NDCG", "retrieval_ndcg"], ["Coverage", "coverage"]]) {
      const [own, popular, margin] = ["", "_popular", "_margin"].map((end) => job.metrics[`${name}@${cutoff(job)}${end}`] ?? null);
      const value = `${shown(own, "metric")}${margin === null ? "" : ` ± ${shown(margin, "metric")}`}`;
      if (own !== null) fact(`${title}@${cutoff(job)}`, value, `${shown(popular, "metric")} recently popular`);
    }
    for (const {kind, accepted, outcomes} of job.balances) {
      const listed = Object.entries(outcomes).filter(([name, count]) => count || name === "waiting");
      fact({examples: "Joiner's output", records: "Records read"}[kind] ?? kind[0].toUpperCase() + kind.slice(1), whole(accepted), listed.map(([name, count]) => `${short(count)} ${name}`).join(", "));
    }
    const unused = job.replicas.reduce((total, one) => total + one.unused_impressions, job.joined ? job.joined.discarded : 0);
    if (unused) fact("Discarded", whole(unused), "impressions of unused responses");
    const quarantined = Object.entries(job.quarantined).sort((one, other) => other[1] - one[1]);
    if (job.steps === null) fact("Quarantined", whole(quarantined.reduce((total, [, n]) => total + n, 0)), quarantined.length ? quarantined[0][0] : "");
    if (job.unscored_impressions) fact("Not scored", whole(job.unscored_impressions), "impressions without click model inputs");
    if (job.repeated) fact("Duplicates", whole(job.repeated), "skipped");
    if (job.guard) fact("Guard", {learning: "learning its baseline", watching: "data is normal", holding: "holding back updates"}[job.guard.state]);
    if (job.store) {
      const saved = job.store.committed_us === null ? "none yet" : `version ${whole(job.store.committed_epoch)}`;
      fact("Checkpoint", saved, job.store.committed_us === null ? "" : ago(job.store.committed_us, job.now_us));
      fact("Store", bytes(job.store.stored_bytes), plural(job.store.checkpoints, "checkpoint"));
    } else fact("Store", "none", "the model is lost when the job ends");
    $("facts").replaceChildren(...facts);
  };

  const show = (job) => {
    extend(job.history);
    $("job").textContent = job.job;
    const up_s = (job.now_us - job.started_us) / 1e6;
    $("span").hidden = up_s < 1800 && !span;
    const answers = job.models.length && job.models[0].name !== job.job ? ` · serving ${job.models[0].name}` : "";
    $("about").textContent = `${job.state}${answers} · model version ${whole(job.epoch)} · up ${seconds(Math.max(1, Math.round(up_s)))}`;
    showHealth(job);
    showCards(job);
    showFeed(job);
    showMembers(job);
    showIncidents(job);
    showFacts(job);
    const link = (text, to) => {
      const element = make("a", "", text);
      element.href = to;
      return element;
    };
    $("foot").replaceChildren(
      make("span", "", `Trilith ${job.version}, process ${job.pid} on ${job.host}`),
      link("Metrics for Prometheus", "metrics"), link("Dashboard for Grafana", "grafana.json"), link("Alerts for Prometheus", "alerts.yml"));
  };

  const lose = () => {
    asked_in_vain ??= heard ?? Date.now();
    const silent_ms = Date.now() - asked_in_vain;
    if (silent_ms < PATIENCE_MS) return;
    document.body.classList.add("gone");
    $("health").className = "health";
    const since = seconds(Math.round(silent_ms / 1000));
    const is_replaced = known?.is_replaced && !["finished", "stopped", "failed"].includes(known.state);
    $("verdict").textContent = is_replaced
      ? `The coordinator has not responded for ${since}` : "The job does not respond";
    $("summary").textContent = is_replaced
      ? "Training and serving continue. Checkpoints and admin commands wait until it responds or is restarted." : "";
    const why = is_replaced
      ? "If this page does not recover, it has moved. Find the new address with ps-admin status, or in the output of the command that started the job."
      : "The job has ended, or cannot be reached.";
    $("problems").replaceChildren(make("li", "", make("span", "", heard
      ? `${why} This page shows its state at ${clock(heard / 1e3, false, true)}.` : why)));
    document.title = "No response · Trilith";
  };

  const look = async () => {
    const asked = span;
    try {
      const after = course?.at_s.at(-1) ?? 0;
      const answer = await fetch(`status.json?after=${after}${span ? `&${span}=1` : ""}`, {signal: AbortSignal.timeout(ANSWER_MS)});
      if (!answer.ok) throw new Error(String(answer.status));
      const job = await answer.json();
      if (asked === span) {
        asked_in_vain = null;
        heard = Date.now();
        known = job;
        document.body.classList.remove("gone");
        show(job);
      }
    } catch (error) {
      if (error instanceof TypeError || error.name === "TimeoutError" || error.name === "AbortError" || /^\d+$/.test(error.message)) lose();
      else throw error;
    } finally {
      setTimeout(look, EVERY_MS);
    }
  };

  narrow.addEventListener("change", () => {
    for (const card of CARDS) {
      card.chart?.destroy();
      card.chart = null;
    }
  });
  for (const button of $("span").children) {
    button.addEventListener("click", () => {
      span = button.dataset.span;
      course = null;
      for (const other of $("span").children) other.setAttribute("aria-pressed", String(other === button));
    });
  }
  look();
})();
