"""The settings of a bandit's model."""

from collections.abc import Mapping
from dataclasses import field
from typing import Any

from trilith.base.section import Name, key, section
from trilith.model.bandit.features import HEADS, Role
from trilith.model.models.options import ModelOptions


@section
class BanditSettings(ModelOptions):
    """The keys of the `bandit` section, and what the job derives from them."""

    is_linear = True

    item: Name = key("Categorical feature whose IDs are the items to choose from.", "article")
    attributes: tuple[Name, ...] = key(
        "Features that describe the item, besides those with `attribute_of`. A new item starts from "
        "what the model knows about its attributes. All other features are the context.",
        ["brand", "price"],
        default=(),
    )
    context_size: int = key(
        "Size of the vector that summarizes the context. Each item takes about 2 × size² bytes, so "
        "lower it for a large catalog.",
        16,
        ge=8,
        le=88,
        default=64,
    )
    memory: float = key(
        "Approximate number of clicks that each weight remembers, but at least those of 32 batches. Lower it "
        "if tastes change quickly.",
        200,
        ge=10,
        le=100_000,
        default=2_000,
    )
    # The role of each feature and the column of each numeric one, by name.
    roles: Mapping[str, Role] = field(default_factory=dict)
    columns: Mapping[str, str] = field(default_factory=dict)
    # The features that were added to the trained model (model.bandit.generations).
    generations: Mapping[str, int] = field(default_factory=dict)
    # Whether each positive example corrects an earlier negative one.
    has_fake_negatives: bool = False

    @property
    def kind(self) -> str:
        return "bandit"

    def identity_settings(self) -> dict[str, Any]:
        return {"kind": self.kind, "item": self.item, "context_size": self.context_size}

    def table_widths(self) -> Mapping[str, int]:
        # A head of size d has d floats of information, and d (d + 1) / 2 for a triangle of its precision matrix.
        return {HEADS: self.context_size * (self.context_size + 3) // 2}
