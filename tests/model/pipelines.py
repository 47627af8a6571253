"""Build a pipeline around a core that a test has already created."""

from trilith.model.loss import LOGISTIC
from trilith.model.pipeline import Pipeline
from trilith.model.stages.stage import PipelineSpec


def pipeline_of(core, layout, initial_bias=None, loss=LOGISTIC, shift=0.0, **options):
    return Pipeline(lambda _: core, PipelineSpec(layout, loss, initial_bias, shift, options))
