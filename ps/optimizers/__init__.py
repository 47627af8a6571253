"""Optimizers, as immutable specs for the update kernels in ps.kernels.optimize.

Interface: `Optimizer` and its subclasses, the registry `OPTIMIZERS`, and `optimizer_from_mapping`.
"""

from trilith.ps.optimizers.adaptive import AdaGrad, Adam, RowwiseAdaGrad, SplitAdaGrad
from trilith.ps.optimizers.descent import Momentum, Sgd
from trilith.ps.optimizers.ftrl import FtrlProximal, GroupLassoFtrl
from trilith.ps.optimizers.kalman import BASE_RATE, GAINS, Kalman, RunningMean
from trilith.ps.optimizers.quantiles import QuantileSketch
from trilith.ps.optimizers.registry import OPTIMIZERS, optimizer_from_mapping
from trilith.ps.optimizers.spec import Optimizer, SampleMerger, configurable_fields
from trilith.ps.optimizers.stacking import StackedRegression

__all__ = [
    "BASE_RATE",
    "GAINS",
    "OPTIMIZERS",
    "AdaGrad",
    "Adam",
    "FtrlProximal",
    "GroupLassoFtrl",
    "Kalman",
    "Momentum",
    "Optimizer",
    "QuantileSketch",
    "RowwiseAdaGrad",
    "RunningMean",
    "SampleMerger",
    "Sgd",
    "SplitAdaGrad",
    "StackedRegression",
    "configurable_fields",
    "optimizer_from_mapping",
]
