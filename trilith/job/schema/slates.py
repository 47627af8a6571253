"""The `slates` section of a job file."""

from trilith.base.section import Name, Text, key, section


@section
class SlatesSection:
    """Declares that examples are shown together, so that statistics compare each item with the others."""

    column: Text | None = key(
        "Column that identifies a slate. If null, it is `train.metrics.impression`, or the request with `join`.",
        "page_view_id",
        default=None,
    )
    items: tuple[Name, ...] = key(
        "ID features that vary within a slate, with the item's ID first. The first of the job's other ID "
        "features is the user. If empty, they are inferred.",
        ["article", "topic"],
        default=(),
    )
