"""The section `serve.recommend.selection`, with the rules that turn ranked candidates into a slate."""

from trilith.base.section import Name, key, section


@section
class SelectionRules:
    """Rules that use the log of impressions: clicked items do not return, ignored items are demoted, and new
    items get a trial. A recommender with a label always has them.
    """

    schema_name = "SelectionSection"

    user: Name | None = key(
        "Categorical feature that identifies the user. If null, it is the only categorical feature beside "
        "the item and its attributes. A recommender uses `model.user`.",
        "user",
        default=None,
    )
    repeats: bool = key(
        "Whether an item may return to a user who has clicked it. In a feed, `model.repeats` also allows it.",
        True,
        default=False,
    )
    demotion: float = key(
        "How much an item's log odds fall for each view that the user ignored. A view at position p "
        "counts 1/√(p + 1). A recommender starts from this value, and then learns its own.",
        1.0,
        ge=0,
        le=100,
        default=2.0,
    )
    trial_share: float | None = key(
        "Share of a slate's positions, from its end, that go to items on trial. It is lower while "
        "fewer than ten candidates for each such position are on trial. If null, it is 0.1, which a feed "
        "lowers by up to 55% while exploration does not pay.",
        0.2,
        ge=0,
        le=1,
        default=None,
    )
    trial_views: float | None = key(
        "Number of views, counted as for `demotion`, after which an item's trial ends. It also ends with "
        "the item's first click. If null, it is from 1 to 10, and the rarer clicks are, the higher.",
        30,
        gt=0,
        le=1_000_000,
        default=None,
    )
