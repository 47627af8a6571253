/* The cards below the charts: the feed, the processes, recent events and facts about the data. */

import {cutoff} from "./cards.js";
import {$, make, plural, render, table, whole, wide} from "./elements.js";

const {shown, short, seconds, clock, day} = charts;

const bytes = (number) => {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let place = 0;
  while (number >= 1024 && place < units.length - 1) {
    number /= 1024;
    place += 1;
  }
  return `${number < 10 && place ? number.toFixed(1) : Math.round(number)} ${units[place]}`;
};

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
        shown(own ? one.staleness_s : null, "seconds"),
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
  render($("members"), ...found);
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
  render($("incidents"), ...(found.length ? found : [make("li", "none", "No recent events.")]));
};

const term = (name, value, note) => [make("dt", "", name), make("dd", "", value, note ? make("small", "", note) : null)];

const showFeed = ({metrics}) => {
  $("feed").hidden = !metrics.loop_catalog_items;
  if ($("feed").hidden) return;
  render($("reach"),
    ...term("Catalog", plural(metrics.loop_catalog_items, "item")),
    ...term("Catalog coverage", shown(metrics.loop_coverage, "percent"), "of the items were shown"),
    ...term("New item wait, median", shown(metrics.loop_new_item_wait_p50_s, "seconds"), "until shown"),
    ...term("New item wait, p90", shown(metrics.loop_new_item_wait_p90_s, "seconds"), "until shown"));
  const rows = Object.keys(metrics).flatMap((key) => /^loop_impressions_from_(.+)/.exec(key)?.[1] ?? [])
    .map((name) => [name.replaceAll("_", " "), metrics[`loop_impressions_from_${name}`], metrics[`loop_clicks_from_${name}`]])
    .sort((one, other) => other[1] - one[1])
    .map(([name, views, clicks]) => [name, short(views), short(clicks), shown(views ? clicks / views : null, "percent")]);
  render($("sources"), rows.length ? table(["Source", "impressions", "clicks", "click rate"], rows) : "");
};

const showFacts = (job) => {
  const facts = [];
  const fact = (...parts) => facts.push(...term(...parts));
  const sum = (name) => job.tables.reduce((total, one) => total + one[name], 0);
  const [live] = job.models;
  if (live && live.name !== job.job) {
    const age = live.age_s === null ? "" : `, ${seconds(Math.round(live.age_s))} old`;
    fact("Live model", live.name, `trained by another job${age}`);
  }
  if (job.steps !== null) fact("Steps", whole(job.steps), "of your training loop");
  fact("Rows", whole(sum("rows")), `${short(sum("rows_admitted"))} added, ${short(sum("rows_expired") + sum("rows_evicted"))} removed`);
  if (job.event_ts_us) fact("Event time", `${day(job.event_ts_us / 1e6, true)}, ${clock(job.event_ts_us / 1e6, true, true)} UTC`);
  if (job.wanted.workers > 1) fact("Active workers", `${job.active_workers} of ${job.wanted.workers}`, job.idle_workers_reason);
  if (job.gradient_delay >= 0.05) fact("Gradient delay", job.gradient_delay.toFixed(1), "batches");
  if (job.event_time_spread_s >= 1) fact("Event-time spread", seconds(Math.round(job.event_time_spread_s)), "between workers");
  const served = job.metrics.served_share;
  if (served) fact("Metrics", "score served predictions", `for ${Math.floor(100 * served) || "under 1"} % of the examples`);
  const {gauc, gauc_by_recent_clicks: plain} = job.metrics;
  if (gauc) fact("Slate ranking", `GAUC ${shown(gauc, "metric")}`, `all examples${plain ? `; ${shown(plain, "metric")} by recent clicks` : ""}`);
  for (const [title, name] of [["HR", "hr"], ["NDCG", "retrieval_ndcg"], ["Coverage", "coverage"]]) {
    const [own, popular, margin] = ["", "_popular", "_margin"].map((end) => job.metrics[`${name}@${cutoff(job)}${end}`] ?? null);
    const value = `${shown(own, "metric")}${margin === null ? "" : ` ± ${shown(margin, "metric")}`}`;
    if (own !== null) fact(`${title}@${cutoff(job)}`, value, `all events; ${shown(popular, "metric")} recently popular`);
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
  render($("facts"), ...facts);
};

export const showDetails = (job) => {
  showFeed(job);
  showMembers(job);
  showIncidents(job);
  showFacts(job);
  render($("process"), `Trilith ${job.version}, process ${job.pid} on ${job.host}`);
};
