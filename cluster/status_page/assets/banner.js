/* The header and the banner, which say whether the job is healthy, and what to do if it is not. */

import {$, make, plural, render, whole} from "./elements.js";

const {short, seconds, clock} = charts;
const TITLE_SIGNS = {good: "", warning: "■ ", bad: "▲ "};
/* A longer problem is hard to read as the heading. */
const LONGEST_HEADING = 100;
const ENDED = ["finished", "stopped"];

const elapsed = (span_us) => seconds(Math.max(1, Math.round(span_us / 1e6)));

const showBanner = (level, verdict, summary, items) => {
  $("health").className = `health ${level}`;
  render($("verdict"), verdict);
  render($("summary"), summary);
  render($("problems"), ...items);
};

/* Only a measured lift shows that a closed loop works. */
const isUnproven = ({metrics}) => metrics.loop_requests > 0 && !(metrics.loop_lift_low > 0);

/* Return the banner's level and heading for a job without problems. */
const verdictWithoutProblems = (job) => {
  if (job.state === "training") return ["good", isUnproven(job) ? "No problems found" : "All is well"];
  if (job.state === "finished") return ["good", "The stream has ended, and all is well"];
  return [job.state === "stopped" ? "" : "warning", `The job is ${job.state}`];
};

const describeProgress = (job) => {
  const {examples_per_s: rate, staleness_s: age_s} = job.latest;
  const sentences = [];
  if (job.state === "training" && rate) sentences.push(`Training on ${short(rate)} examples per second.`);
  if (age_s !== null) sentences.push(`The served model is ${seconds(Math.max(age_s, 0.001))} old.`);
  if (isUnproven(job)) {
    const isMeasured = job.metrics.loop_lift_low !== undefined;
    sentences.push(isMeasured ? "The lift over random slates shows no gain yet." : "Set serve.random_share to measure the lift over random slates.");
  }
  return sentences;
};

const describeOperations = (job) => job.operations.map(({name, since_us, waits_for}) =>
  `In progress for ${elapsed(job.now_us - since_us)}: ${name}${waits_for ? `, waiting for ${waits_for}` : ""}.`);

const problemItem = (problem, isInHeading) => {
  const advice = problem.advice_parts.map(({text, is_code}) => (is_code ? make("code", "", text) : text));
  const item = make("li", `${problem.level}${problem.cause ? " after" : ""}`,
    make("b", "", isInHeading ? null : problem.text),
    make("span", "", ...advice));
  item.dataset.key = problem.kind;
  return item;
};

export const showHealth = (job) => {
  const [live] = job.models;
  const serving = live && live.name !== job.job ? ` · serving ${live.name}` : "";
  /* Only shards that have a leader report a version. */
  const version = job.shards.length ? ` · model version ${whole(job.epoch)}` : "";
  render($("job"), job.job);
  render($("about"), `${job.state}${serving}${version} · up ${elapsed(job.now_us - job.started_us)}`);

  const worst = job.problems[0]?.level ?? "good";
  document.title = `${TITLE_SIGNS[worst]}${job.job} · Trilith`;
  if (worst === "good") {
    showBanner(...verdictWithoutProblems(job), [...describeProgress(job), ...describeOperations(job)].join(" "), []);
    return;
  }
  const causes = job.problems.filter(({cause}) => !cause);
  const isSingle = causes.length === 1;
  const inHeading = isSingle && causes[0].text.length <= LONGEST_HEADING ? causes[0] : null;
  const count = `${plural(causes.length, "problem")} ${isSingle ? "needs" : "need"} attention`;
  const items = job.problems.map((problem) => problemItem(problem, problem === inHeading));
  showBanner(worst, inHeading?.text ?? count, describeOperations(job).join(" "), items);
};

/* Show that the job has been silent for `silent_ms`. `job` is its last known status, or null. */
export const showOutage = (job, silent_ms) => {
  const isReplaced = job?.is_replaced && ![...ENDED, "failed"].includes(job.state);
  const explanation = isReplaced
    ? "If only the coordinator has failed, training and serving continue, and Ray restarts it. The page then moves, unless status_page.listen has a fixed port. The command that started the job prints the new address."
    : "The job has ended, or cannot be reached. Check its log.";
  const lastKnown = job ? `Below is its state at ${clock(job.now_us / 1e6, false, true)}.` : "";

  render($("about"), "no response");
  document.title = `${TITLE_SIGNS.bad}No response · Trilith`;
  showBanner("bad", `The ${isReplaced ? "coordinator" : "job"} has not responded for ${elapsed(silent_ms * 1e3)}`, `${explanation} ${lastKnown}`, []);
};
