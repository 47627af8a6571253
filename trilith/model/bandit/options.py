"""The `bandit` section of a job file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.section import section
from trilith.model.bandit.settings import BanditSettings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model


@section
class BanditSection(BanditSettings):
    """A contextual bandit, which learns the best items for each context from the clicks on its own choices."""

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        # Imported lazily, so that other jobs do not load its kernels.
        from trilith.model.bandit.regression import BayesianRegression

        del heads
        return BayesianRegression(layout, self)
