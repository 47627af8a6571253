/* The status page: polls the job's status every two seconds, and shows it. */

import {showHealth, showOutage} from "./banner.js";
import {showCards} from "./cards.js";
import {Course} from "./course.js";
import {showDetails} from "./details.js";
import {$} from "./elements.js";
import {showQuality} from "./quality.js";

const EVERY_MS = 2000;
const REQUEST_TIMEOUT_MS = 3000;
/* The job is shown as unreachable after this long without a response. */
const OUTAGE_MS = 4500;
const HALF_HOUR_S = 1800;

let course = new Course(HALF_HOUR_S);
/* The last known status, and the time at which it arrived. */
let known = null;
let heard_ms = Date.now();

/* Return the job's status with the samples that `wanted` lacks, or null if the job does not respond. */
const fetchStatus = async (wanted) => {
  const url = `status.json?after=${wanted.last_s}${wanted.span_s > HALF_HOUR_S ? "&day=1" : ""}`;
  try {
    const response = await fetch(url, {signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS)});
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
};

const show = (job) => {
  $("span").hidden = job.now_us - job.started_us < HALF_HOUR_S * 1e6 && course.span_s === HALF_HOUR_S;
  showHealth(job);
  showCards(job, course);
  showQuality(job);
  showDetails(job);
};

const poll = async () => {
  const wanted = course;
  const job = await fetchStatus(wanted);
  /* If the reader has chosen another span meanwhile, its samples are fetched at once. */
  setTimeout(poll, wanted === course ? EVERY_MS : 0);

  if (job !== null) {
    known = job;
    heard_ms = Date.now();
    wanted.extend(job);
    if (wanted === course) show(job);
  }
  const silent_ms = Date.now() - heard_ms;
  const isOutage = job === null && silent_ms >= OUTAGE_MS;
  document.body.classList.toggle("gone", isOutage);
  if (isOutage) showOutage(known, silent_ms);
};

for (const button of $("span").children) {
  button.addEventListener("click", () => {
    course = new Course(Number(button.dataset.seconds));
    for (const other of $("span").children) other.setAttribute("aria-pressed", String(other === button));
  });
}
poll();
