"""The names of the columns that a server adds to the features of each impression."""

REQUEST = "request_id"
ITEM = "item"
# A feature of this name takes precedence, unless the server chose the slate and the feature has `in_requests`.
POSITION = "position"
SHOWN_AT = "event_ts_us"
SCORE = "score"
MODEL = "model_name"
VERSION = "model_version"
PROPENSITY = "propensity"

# The columns of exploration.
SAMPLED = "sampled_score"  # the score that won the position
GREEDY = "greedy"  # whether the item had the best prediction among the remaining candidates
GREEDY_SCORE = "greedy_score"  # that best prediction

# With serve.random_share: 1 for a uniformly random slate, 0 for another, and null if the server chose none.
SERVED_RANDOMLY = "served_randomly"
# With will_report: the position in the slate, or -1. The joiner holds such records until the client's report.
PLANNED = "position_before_report"

# These columns would overwrite a feature of the same name.
RESERVED = frozenset(
    {REQUEST, SHOWN_AT, SCORE, MODEL, VERSION, PROPENSITY, SAMPLED, GREEDY, GREEDY_SCORE}
)
