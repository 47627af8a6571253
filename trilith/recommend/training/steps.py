"""The steps that run on each batch before training, in jobs that recommend items."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, cast

from trilith.ps.messages import StateUpdate
from trilith.recommend.model.exposure import Exposure
from trilith.recommend.model.retrieval_logs import UserItemLog, retrieval_logs, retrieval_updates
from trilith.recommend.training.feed import ViewCountStep
from trilith.recommend.training.item_sampling import ItemSamplingStep
from trilith.recommend.training.recommender_learner import PushPlanner
from trilith.worker.learning.enrichment import EnrichmentStep, supervised_steps

if TYPE_CHECKING:
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.core import RecommenderCore
    from trilith.recommend.model.retrieval_logs import RetrievalLog
    from trilith.worker.learning.id_rules import IdRules
    from trilith.worker.learning.learners import Ready
    from trilith.worker.learning.step_runner import BatchStep, StepContext


def retrieval_steps(features: FeatureSpec, context: StepContext) -> list[BatchStep]:
    """Return the steps of a supervised job with serve.recommend, which retrieves items by their embeddings.

    The steps fill in stateful features, record the positive examples, count views for the selection rules,
    compute recommendations for the top-k metrics, and sample items for a retrieval loss.
    """
    client = context.client.clone()
    # Only a model with a retrieval loss has a stride. Its last step samples items, and then builds the lookups.
    if features.stride is not None:
        context = context._replace(needs_lookups=False)

    # Even a model without state needs the enrichment, which gives the items of catalog updates their embeddings.
    steps: list[BatchStep] = [EnrichmentStep(context)]
    if logs := retrieval_logs(features):
        steps.append(partial(_log_positives, logs, context.id_rules, client.pull))
    if (exposure := Exposure.from_spec(features)) is not None:
        steps.append(ViewCountStep(client, exposure, str(features.recommended)))
    if context.sampler is not None:
        steps.append(partial(context.sampler.attach_sample, client))
    if features.stride is not None:
        steps.append(ItemSamplingStep(features, features.stride, client.pull))
    return steps


def recommender_steps(context: StepContext) -> list[BatchStep]:
    """Return the steps of a recommender or feed: fill in state, check the catalog, and compute the push."""
    model = cast("RecommenderCore", context.model)
    planner = PushPlanner(model, context)
    return [*supervised_steps(context), planner.check_catalog, planner.plan]


def _log_positives(
    logs: tuple[RetrievalLog, ...], rules: IdRules, pull: Pull, ready: Ready
) -> Ready:
    """Add a batch's positive examples to the state that top-k retrieval reads."""
    batch = ready.prepared.without_replayed.batch
    is_later_pass = batch.repeats is not None and batch.repeats.all()
    if is_later_pass and rules.tables:  # it would renew these rows, and restore expired ones
        return ready

    updates = retrieval_updates(logs, batch)
    # The sampling shares cover every item that can be drawn, so only the users' rows are filtered.
    for log in logs:
        if isinstance(log, UserItemLog) and log.table in updates:
            users, entries = updates[log.table]
            is_admitted = rules.admitted_mask(users, pull)
            updates[log.table] = StateUpdate(users[is_admitted], entries[is_admitted])
    return ready.with_updates(updates)
